// Turn the PTX of a kernel into instructions. Calls are inlined, and anything unknown is refused.
#include "kernel.h"
#include "tokens.h"
#include <unordered_map>
#include <unordered_set>

namespace {

template <class T>
using ByName = std::unordered_map<string, T>;

#define OPCODE_ENTRY(name) {#name, op_##name},
#define MODIFIER_ENTRY(name) {#name, mod_##name},
const ByName<Opcode> OPCODE_NAMES{{"barrier", op_bar}, OPCODES(OPCODE_ENTRY)};
const ByName<Modifier> MODIFIER_NAMES{MODIFIERS(MODIFIER_ENTRY)};
const ByName<Space> SPACES{{"shared", SHARED}, {"local", LOCAL}, {"param", PARAM}};
const ByName<u64> COMPARISONS{
    {"lt", LESS},
    {"lo", LESS},
    {"ltu", LESS | UNORDERED},
    {"le", LESS | EQUAL},
    {"ls", LESS | EQUAL},
    {"leu", LESS | EQUAL | UNORDERED},
    {"gt", GREATER},
    {"hi", GREATER},
    {"gtu", GREATER | UNORDERED},
    {"ge", GREATER | EQUAL},
    {"hs", GREATER | EQUAL},
    {"geu", GREATER | EQUAL | UNORDERED},
    {"eq", EQUAL},
    {"equ", EQUAL | UNORDERED},
    {"ne", LESS | GREATER},
    {"neu", LESS | GREATER | UNORDERED},
    {"num", LESS | EQUAL | GREATER},
    {"nan", UNORDERED},
};
// These name the interpreter's default, or concern only caches and precision that it does not model.
const std::unordered_set<string> IGNORED_MODIFIERS{"rn",    "lo", "uni",  "sync",    "aligned", "idx",  "global",
                                                   "const", "cs", "cg",   "ca",      "approx",  "full", "v2",
                                                   "v4",    "r",  "wrap", "relaxed", "gpu"};

// Dynamic shared memory follows the static, whose size is known only at the end. Until then, this is its address.
constexpr u64 DYNAMIC_PLACEHOLDER = 0xD1A41CD1A41C;
constexpr size_t MAX_SCOPES = 99; // ends the inlining of a recursion
const char *const DIGITS = "0123456789";
const char *const RETURN_LABEL = "";

Type type_named(const string &name) {
    if (name == "pred") return {'b', 1};
    if (name.size() < 2 || !strchr("bsuf", name[0]) || name.find_first_not_of(DIGITS, 1) != string::npos) return {};
    return {name[0], atoi(&name[1])};
}

u64 round_up(u64 value, u64 multiple) { return (value + multiple - 1) / multiple * multiple; }

// Returns whether the modifier is known.
bool apply_modifier(Instruction &instruction, const string &name) {
    const Type type = type_named(name);
    if (type.kind && !instruction.type.kind)
        instruction.type = type;
    else if (type.kind)
        instruction.source_type = type;
    else if (instruction.opcode == op_setp && COMPARISONS.count(name))
        instruction.true_if = COMPARISONS.at(name);
    else if (MODIFIER_NAMES.count(name))
        instruction.modifiers |= 1ull << MODIFIER_NAMES.at(name);
    else if (SPACES.count(name))
        instruction.space = SPACES.at(name);
    else
        return IGNORED_MODIFIERS.count(name);
    return true;
}

// A register, or a variable, whose slot is the constant that holds its address.
struct Symbol {
    Slot slot;
    Space space = GLOBAL;
};

struct Scope {
    ByName<Symbol> symbols;
    std::unordered_set<string> register_families; // "%r" for ".reg .b32 %r<9>"
};

struct Declaration {
    string space, name;
    u64 alignment = 1, element_size = 1, length = 1;

    u64 size() const { return element_size * length; }

    // Append the variable to a space, and return its offset.
    u64 place(u64 &used_bytes) const {
        const u64 offset = round_up(used_bytes, std::max(alignment, element_size));
        used_bytes = offset + size();
        return offset;
    }
};

struct Jump {
    size_t instruction;
    string label;
};

class Parser {
  public:
    explicit Parser(const string &ptx) : tokens(ptx), scopes(1) {
        index_module();
        declare_special_registers();
        constant(0); // ZERO
    }

    Kernel parse(const string &name) {
        require(functions.count(name), NOT_FOUND);
        kernel.name = name;
        tokens.position = functions[name];
        parse_signature();
        parse_body();
        kernel.code.push_back({op_exit});
        kernel.shared_bytes = round_up(kernel.shared_bytes, 16);
        kernel.local_bytes = round_up(kernel.local_bytes, 16);
        const Slot dynamic = constant(DYNAMIC_PLACEHOLDER);
        kernel.constants[~dynamic].fill(kernel.shared_bytes);
        return kernel;
    }

  private:
    Tokens tokens;
    Kernel kernel;
    vector<Scope> scopes;              // the innermost is last
    ByName<size_t> functions, globals; // their positions in `tokens`
    std::unordered_map<u64, Slot> constants;

    [[noreturn]] void refuse(const string &what) {
        not_simulated(what + " in PTX line " + std::to_string(tokens.line()));
    }

    // --- Names ---

    // Find the functions and global variables. They are parsed when they are used.
    void index_module() {
        int depth = 0;
        while (!tokens.at_end()) {
            const size_t start = tokens.position;
            const string &token = tokens.take();
            if (token == "{") depth++;
            if (token == "}") depth--;
            if (depth > 0) continue;
            if (token == ".entry" || (token == ".func" && tokens.peek(-2) != ".extern")) {
                if (tokens.accept("(")) tokens.skip_past(")"); // the result
                functions[tokens.peek()] = start;
            } else if (token == ".global" || token == ".const" || token == ".shared") {
                tokens.skip_attributes();
                globals[tokens.peek()] = start;
            }
        }
    }

    void declare_special_registers() {
        ByName<Symbol> &symbols = scopes.front().symbols;
        Slot slot = TID;
        for (string name : {"%tid", "%ntid", "%ctaid", "%nctaid"})
            for (string axis : {".x", ".y", ".z"})
                symbols[name + axis] = {slot++};
        symbols["%laneid"] = {LANEID};
        symbols["_"] = {SINK};
    }

    Slot constant(u64 value) {
        if (!constants.count(value)) {
            constants[value] = ~(int)kernel.constants.size();
            kernel.constants.emplace_back().fill(value);
        }
        return constants[value];
    }

    Symbol look_up(const string &name) {
        const string family = name.substr(0, name.find_last_not_of(DIGITS) + 1);
        for (auto scope = scopes.rbegin(); scope != scopes.rend(); scope++) {
            if (scope->symbols.count(name)) return scope->symbols[name];
            if (scope->register_families.count(family)) {
                scope->symbols[name] = {kernel.registers++};
                return scope->symbols[name];
            }
        }
        if (!globals.count(name)) refuse(name);
        const size_t resume = tokens.position;
        tokens.position = globals[name];
        parse_variable(scopes.front());
        tokens.position = resume;
        return scopes.front().symbols[name];
    }

    // --- Declarations ---

    // For example ".shared .align 4 .b8 name[256]".
    Declaration parse_declaration() {
        Declaration declaration{tokens.take()};
        bool is_pointer = false; // an alignment is then that of its target
        while (tokens.peek()[0] == '.') {
            const string attribute = tokens.take().substr(1);
            if (attribute == "ptr") {
                is_pointer = true;
            } else if (attribute == "align") {
                const u64 alignment = tokens.take_number();
                if (!is_pointer) declaration.alignment = alignment;
            } else if (const Type type = type_named(attribute); type.kind) {
                declaration.element_size = type.bits / 8;
            }
        }
        declaration.name = tokens.take();
        if (tokens.accept("[")) {
            declaration.length = tokens.peek() == "]" ? 0 : tokens.take_number();
            tokens.skip_past("]");
        }
        return declaration;
    }

    void parse_variable(Scope &scope) {
        const Declaration variable = parse_declaration();
        Symbol &symbol = scope.symbols[variable.name];
        if (variable.space == ".shared" && variable.length == 0)
            symbol = {constant(DYNAMIC_PLACEHOLDER), SHARED};
        else if (variable.space == ".shared")
            symbol = {constant(variable.place(kernel.shared_bytes)), SHARED};
        else if (variable.space == ".local" || variable.space == ".param") // the latter is an argument of a call
            symbol = {constant(variable.place(kernel.local_bytes)), LOCAL};
        else
            symbol = {constant(initialize_global(variable)), GLOBAL};
    }

    u64 initialize_global(const Declaration &variable) {
        const u64 address = allocate(variable.size());
        u8 *element = host_pointer(address, variable.size());
        memset(element, 0, variable.size());
        if (!tokens.accept("=")) return address;
        tokens.accept("{");
        while (tokens.peek() != "}" && tokens.peek() != ";") {
            const u64 value = tokens.take_number();
            memcpy(element, &value, variable.element_size);
            element += variable.element_size;
        }
        return address;
    }

    void parse_registers() {
        tokens.take(); // the type
        while (!tokens.accept(";")) {
            const string &name = tokens.take();
            if (tokens.accept("<")) {
                scopes.back().register_families.insert(name);
                tokens.skip_past(">");
            } else {
                scopes.back().symbols[name] = {kernel.registers++};
            }
        }
    }

    void parse_signature() {
        while (tokens.peek() != "{") {
            if (tokens.peek() == ".param") {
                const Declaration parameter = parse_declaration();
                const u64 offset = parameter.place(kernel.parameter_bytes);
                scopes.front().symbols[parameter.name] = {constant(offset), PARAM};
                kernel.parameters.push_back({offset, parameter.size()});
            } else if (tokens.accept(".maxntid")) { // __launch_bounds__
                kernel.max_threads = 1;
                while (isdigit(tokens.peek()[0]))
                    kernel.max_threads *= tokens.take_number();
            } else {
                tokens.take();
            }
        }
    }

    // --- Code ---

    void parse_body() {
        ByName<int> labels;
        vector<Jump> jumps;
        const size_t outer_scopes = scopes.size();
        do {
            parse_statement(labels, jumps);
        } while (scopes.size() > outer_scopes);
        labels[RETURN_LABEL] = kernel.code.size();
        for (const Jump &jump : jumps)
            kernel.code[jump.instruction].target = labels.at(jump.label);
    }

    void parse_statement(ByName<int> &labels, vector<Jump> &jumps) {
        if (tokens.accept(";") || tokens.accept(":")) return;
        if (tokens.accept("{"))
            scopes.emplace_back();
        else if (tokens.accept("}"))
            scopes.pop_back();
        else if (tokens.accept(".pragma"))
            tokens.skip_past(";");
        else if (tokens.accept(".reg"))
            parse_registers();
        else if (tokens.peek() == ".local" || tokens.peek() == ".shared" || tokens.peek() == ".param")
            parse_variable(scopes.back());
        else if (tokens.peek(1) == ":")
            labels[tokens.take()] = kernel.code.size();
        else
            parse_instruction(jumps);
    }

    void parse_instruction(vector<Jump> &jumps) {
        Instruction instruction;
        instruction.line = tokens.line();
        if (tokens.accept("@")) {
            instruction.guard_is_negated = tokens.accept("!");
            instruction.guard = parse_operand().slot;
        }
        const string &mnemonic = tokens.take();
        const string name = mnemonic.substr(0, mnemonic.find('.'));
        if (name == "call") return parse_call(instruction);
        if (name == "membar" || name == "fence") { // of any scope
            instruction.opcode = op_membar;
            return kernel.code.push_back(instruction);
        }
        if (name == "prefetch") return tokens.skip_past(";"); // there is no cache
        if (!OPCODE_NAMES.count(name)) refuse(mnemonic);
        instruction.opcode = OPCODE_NAMES.at(name);
        parse_modifiers(instruction, mnemonic);
        if (instruction.opcode == op_bra) {
            jumps.push_back({kernel.code.size(), tokens.take()});
        } else if (instruction.opcode == op_ret) {
            instruction.opcode = op_bra;
            jumps.push_back({kernel.code.size(), RETURN_LABEL});
        }
        parse_operands(instruction);
        const bool is_compound = instruction.second_result != ZERO || instruction.modifiers & ~(1ull << mod_ftz);
        if (instruction.opcode == op_setp && is_compound) refuse(mnemonic);
        kernel.code.push_back(instruction);
    }

    void parse_modifiers(Instruction &instruction, const string &mnemonic) {
        size_t dot = mnemonic.find('.');
        while (dot != string::npos) {
            const size_t start = dot + 1;
            dot = mnemonic.find('.', start);
            if (!apply_modifier(instruction, mnemonic.substr(start, dot - start))) refuse(mnemonic);
        }
    }

    void parse_operands(Instruction &instruction) {
        int count = 0;
        int vector_start = 0;
        while (tokens.peek() != ";") {
            if (tokens.accept("[")) {
                parse_address(instruction);
            } else if (tokens.accept("|")) {
                instruction.second_result = parse_operand().slot;
            } else if (tokens.accept("{")) {
                vector_start = count;
                if (instruction.opcode == op_mov) instruction.opcode = count == 0 ? op_unpack : op_pack;
            } else if (tokens.accept("}")) {
                instruction.vector_length = count - vector_start;
            } else {
                if (count == MAX_OPERANDS) refuse("so many operands");
                instruction.operands[count++] = parse_operand().slot;
            }
        }
    }

    Symbol parse_operand() {
        if (tokens.accept("WARP_SZ")) return {constant(WARP_SIZE)};
        if (isdigit(tokens.peek()[0]) || tokens.peek()[0] == '-') return {constant(tokens.take_number())};
        return look_up(tokens.take());
    }

    void parse_address(Instruction &instruction) {
        const Symbol base = parse_operand();
        instruction.address = base.slot;
        if (base.space != GLOBAL) instruction.space = base.space;
        if (tokens.accept("+")) instruction.offset = tokens.take_number();
        tokens.skip_past("]");
    }

    // For example "call (result), name, (first, second);".
    void parse_call(Instruction instruction) {
        vector<Symbol> arguments; // the result comes first, as in the definition
        string name;
        while (tokens.peek() != ";") {
            if (tokens.accept("(")) {
                while (!tokens.accept(")"))
                    arguments.push_back(look_up(tokens.take()));
            } else {
                name = tokens.take();
            }
        }
        if (name == "__assertfail") {
            instruction.opcode = op_trap;
            kernel.code.push_back(instruction);
            return;
        }
        if (!functions.count(name) || instruction.guard != ZERO || scopes.size() > MAX_SCOPES)
            refuse("call of " + name);
        inline_function(name, arguments);
    }

    void inline_function(const string &name, const vector<Symbol> &arguments) {
        const size_t resume = tokens.position;
        tokens.position = functions[name];
        scopes.emplace_back();
        size_t bound = 0;
        while (tokens.peek() != "{") {
            if (tokens.take() != ".param") continue;
            tokens.skip_attributes();
            scopes.back().symbols[tokens.take()] = arguments.at(bound++);
        }
        parse_body();
        scopes.pop_back();
        tokens.position = resume;
    }
};

} // namespace

Kernel parse_kernel(const string &ptx, const string &name) { return Parser(ptx).parse(name); }

// A parsed kernel, and a launch of it. Opcodes and modifiers have the names of NVIDIA's manual "PTX ISA".
#pragma once
#include "memory.h"

// Each list gives an enum, and the parser's table of names. `pack` and `unpack` are the forms of `mov` with a vector.
// clang-format off
#define OPCODES(X) \
    X(mov) X(pack) X(unpack) X(setp) X(selp) X(cvt) X(cvta) \
    X(add) X(sub) X(mul) X(mad) X(div) X(rem) X(abs) X(neg) X(min) X(max) X(addc) X(subc) X(madc) \
    X(and) X(or) X(xor) X(not) X(shl) X(shr) X(shf) X(popc) X(clz) X(brev) X(bfind) X(bfe) X(bfi) X(prmt) \
    X(fma) X(sqrt) X(rsqrt) X(rcp) X(ex2) X(lg2) X(sin) X(cos) X(copysign) \
    X(ld) X(st) X(atom) X(red) \
    X(bra) X(ret) X(exit) X(trap) \
    X(bar) X(membar) X(nanosleep) X(shfl) X(vote) X(redux) X(activemask)
#define MODIFIERS(X) \
    X(ftz) X(sat) X(rz) X(rm) X(rp) X(rni) X(rzi) X(rmi) X(rpi) \
    X(hi) X(wide) X(cc) X(relu) X(shiftamt) X(l) X(clamp) \
    X(warp) X(up) X(down) X(bfly) X(ballot) X(all) X(any) \
    X(add) X(min) X(max) X(and) X(or) X(xor) X(exch) X(cas) \
    X(to) X(nc) X(volatile)
// clang-format on
#define OPCODE_ENUMERATOR(name) op_##name,
#define MODIFIER_ENUMERATOR(name) mod_##name,

enum Opcode { OPCODES(OPCODE_ENUMERATOR) };

enum Modifier { MODIFIERS(MODIFIER_ENUMERATOR) };

// The first registers of each warp. The first four have an x, a y and a z.
enum SpecialRegister { TID = 0, NTID = 3, CTAID = 6, NCTAID = 9, LANEID = 12, CARRY, SINK, SPECIAL_REGISTERS };

enum Ordering : u64 { LESS = 1, EQUAL = 2, GREATER = 4, UNORDERED = 8 };

struct Type {
    char kind; // 'b' for bits, 's' for signed, 'u' for unsigned, 'f' for floating, or 0 if there is no type
    int bits;

    bool is_floating() const { return kind == 'f'; }

    bool is_signed() const { return kind == 's'; }
};

// A register of all lanes of a warp. Its bits above the width of its type are arbitrary.
struct alignas(64) Lanes {
    u64 values[WARP_SIZE];

    u64 &operator[](u64 lane) { return values[lane]; }

    u64 operator[](u64 lane) const { return values[lane]; }

    void fill(u64 value) {
        for (u64 &own : values)
            own = value;
    }
};

// The index of a register, or ~i for the constant with index i.
using Slot = int;
constexpr Slot ZERO = ~0;
constexpr int MAX_OPERANDS = 5;

struct Instruction {
    Opcode opcode{};
    Type type{};
    Type source_type{};                                           // of cvt
    u64 modifiers = 0;                                            // one bit for each Modifier
    u64 true_if = 0;                                              // of setp: a union of Orderings
    Slot operands[MAX_OPERANDS] = {ZERO, ZERO, ZERO, ZERO, ZERO}; // as written, without the address
    int vector_length = 1;
    Slot second_result = ZERO; // the p of "d|p"
    Slot guard = ZERO;         // the p of "@p"
    bool guard_is_negated = false;
    Space space = GLOBAL;
    Slot address = ZERO;
    u64 offset = 0; // added to the address
    int target = 0; // of bra
    int line = 0;   // in the PTX

    bool has(Modifier modifier) const { return modifiers >> modifier & 1; }
};

struct Parameter {
    u64 offset, size;
};

struct Kernel {
    string name;
    vector<Instruction> code;
    vector<Lanes> constants;
    vector<Parameter> parameters;
    int registers = SPECIAL_REGISTERS;
    u64 shared_bytes = 0;
    u64 local_bytes = 0; // of each thread
    u64 parameter_bytes = 0;
    u64 max_threads = MAX_THREADS;
    int device = 0;
};

struct Dim3 {
    u32 x, y, z;

    u64 count() const { return (u64)x * y * z; }

    Dim3 position_of(u32 index) const { return {index % x, index / x % y, index / x / y}; }
};

struct Launch {
    Kernel *kernel;
    Dim3 grid, block;
    u64 shared_bytes; // static and dynamic
    vector<u8> arguments;
    string race_log; // the name of a file, or empty if races are not looked for
};

Kernel parse_kernel(const string &ptx, const string &name);
void run_grid(Launch &launch);

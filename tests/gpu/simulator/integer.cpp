// Instructions on integers, bits and predicates.
#include "arithmetic.h"

namespace {

using u128 = unsigned __int128;
constexpr u64 MINUS_ONE = ~0ull;

// The divisors 0 and -1 could trap on the host.
u64 quotient(IntegerType type, u64 dividend, u64 divisor) {
    if (divisor == 0) return MINUS_ONE;
    if (!type.sign) return dividend / divisor;
    if (divisor == MINUS_ONE) return -dividend;
    return (i64)dividend / (i64)divisor;
}

u64 remainder(IntegerType type, u64 dividend, u64 divisor) {
    if (divisor == 0) return MINUS_ONE;
    return dividend - divisor * quotient(type, dividend, divisor);
}

inline Ordering compare(IntegerType type, u64 a, u64 b) {
    if (type.less(a, b)) return LESS;
    if (type.less(b, a)) return GREATER;
    return EQUAL;
}

inline u64 shift_left(IntegerType type, u64 value, u64 distance) {
    return distance < type.bits ? value << (distance & 63) : 0;
}

inline u64 shift_right(IntegerType type, u64 value, u64 distance) {
    if (type.sign) return (i64)type.extend(value) >> std::min<u64>(distance, 63);
    return distance < type.bits ? type.extend(value) >> (distance & 63) : 0;
}

u64 leading_zeros(IntegerType type, u64 value) {
    value &= type.mask;
    if (value == 0) return type.bits;
    return __builtin_clzll(value) - (64 - type.bits);
}

u64 reverse_bits(IntegerType type, u64 value) {
    u64 reversed = 0;
    for (u64 i = 0; i < type.bits; i++)
        reversed = reversed << 1 | (value >> i & 1);
    return reversed;
}

// The position of the highest bit that differs from the sign.
u64 find_highest_bit(IntegerType type, u64 value, bool from_the_top) {
    if (type.is_negative(value)) value = ~value;
    const u64 zeros = leading_zeros(type, value);
    if (zeros == type.bits) return MINUS_ONE;
    return from_the_top ? zeros : type.bits - 1 - zeros;
}

u64 extract_field(Type type, u64 value, u8 start, u8 length) {
    if (length == 0) return 0;
    if (start >= type.bits) return IntegerType(type).is_negative(value) ? MINUS_ONE : 0;
    const Type field{type.kind, std::min<int>(length, type.bits - start)};
    return IntegerType(field).extend(value >> start);
}

u64 insert_field(IntegerType type, u64 field, u64 value, u8 start, u8 length) {
    if (start >= type.bits) return value;
    const u64 mask = low_bits(length) << start;
    return (value & ~mask) | (field << start & mask);
}

u64 join(u32 high, u32 low) { return (u64)high << 32 | low; }

u64 funnel_shift(const Instruction &instruction, u64 pair, u32 distance) {
    distance = instruction.has(mod_clamp) ? std::min(distance, 32u) : distance % 32;
    if (instruction.has(mod_l)) return pair << distance >> 32;
    return pair >> distance;
}

// Each four bits of `selectors` choose a byte. The highest of them replaces the byte by its sign.
u64 permute_bytes(u64 bytes, u64 selectors) {
    u64 result = 0;
    for (int i = 0; i < 4; i++) {
        const u64 selector = selectors >> 4 * i;
        int8_t byte = bytes >> 8 * (selector & 7);
        if (selector & 8) byte >>= 7;
        result |= (u64)(u8)byte << 8 * i;
    }
    return result;
}

u64 half_of_product(const Instruction &instruction, u64 a, u64 b) {
    const IntegerType type(instruction.type);
    a = type.extend(a);
    b = type.extend(b);
    const u128 product = type.sign ? (u128)(i64)a * (i64)b : (u128)a * b;
    return instruction.has(mod_hi) ? product >> type.bits : product;
}

u64 add_with_carry(const Instruction &instruction, u64 a, u64 b, u64 &carry) {
    const IntegerType type(instruction.type);
    const Opcode opcode = instruction.opcode;
    u128 term = b & type.mask;
    if (opcode == op_addc || opcode == op_subc || opcode == op_madc) term += carry;
    if (opcode == op_sub || opcode == op_subc) term = -term;
    const u128 sum = (a & type.mask) + term;
    if (instruction.has(mod_cc)) carry = sum >> type.bits & 1;
    return sum;
}

// The instructions that are not worth vectorizing.
u64 compute_lane(const Instruction &instruction, u64 a, u64 b, u64 c, u64 d, u64 &carry) {
    const IntegerType type(instruction.type);
    switch (instruction.opcode) {
    case op_div: return quotient(type, type.extend(a), type.extend(b));
    case op_rem: return remainder(type, type.extend(a), type.extend(b));
    case op_clz: return leading_zeros(type, a);
    case op_brev: return reverse_bits(type, a);
    case op_bfind: return find_highest_bit(type, a, instruction.has(mod_shiftamt));
    case op_bfe: return extract_field(instruction.type, a, b, c);
    case op_bfi: return insert_field(type, a, b, c, d);
    case op_shf: return funnel_shift(instruction, join(b, a), c);
    case op_prmt: return permute_bytes(join(b, a), c);
    case op_mul: return half_of_product(instruction, a, b);
    case op_mad:
    case op_madc: return add_with_carry(instruction, half_of_product(instruction, a, b), c, carry);
    case op_add:
    case op_addc:
    case op_sub:
    case op_subc: return add_with_carry(instruction, a, b, carry);
    default: unknown_form();
    }
}

// Returns false if the instruction is left to `compute_lane`.
[[gnu::flatten]] bool compute_all_lanes(const Instruction &instruction, const Sources &sources,
                                        Lanes &__restrict result) {
    if (instruction.has(mod_cc) || instruction.has(mod_hi)) return false;
    const IntegerType type(instruction.type), source_type(instruction.source_type);
    const Lanes &a = sources.a, &b = sources.b, &c = sources.c;
    const u64 true_if = instruction.true_if;
    const u64 space_start = instruction.space << REGION_SHIFT;
    auto each = [&](auto value) {
        for_all_lanes(result, value);
        return true;
    };
    switch (instruction.opcode) {
    case op_add: return each([&](u64 i) { return a[i] + b[i]; });
    case op_sub: return each([&](u64 i) { return a[i] - b[i]; });
    case op_mul: return each([&](u64 i) { return type.extend(a[i]) * type.extend(b[i]); });
    case op_mad: return each([&](u64 i) { return type.extend(a[i]) * type.extend(b[i]) + c[i]; });
    case op_neg: return each([&](u64 i) { return -a[i]; });
    case op_abs: return each([&](u64 i) { return type.is_negative(a[i]) ? -a[i] : a[i]; });
    case op_min: return each([&](u64 i) { return type.less(a[i], b[i]) ? a[i] : b[i]; });
    case op_max: return each([&](u64 i) { return type.less(a[i], b[i]) ? b[i] : a[i]; });
    case op_and: return each([&](u64 i) { return a[i] & b[i]; });
    case op_or: return each([&](u64 i) { return a[i] | b[i]; });
    case op_xor: return each([&](u64 i) { return a[i] ^ b[i]; });
    case op_not: return each([&](u64 i) { return ~a[i]; });
    case op_shl: return each([&](u64 i) { return shift_left(type, a[i], b[i] & UINT32_MAX); });
    case op_shr: return each([&](u64 i) { return shift_right(type, a[i], b[i] & UINT32_MAX); });
    case op_popc: return each([&](u64 i) { return __builtin_popcountll(a[i] & type.mask); });
    case op_setp: return each([&](u64 i) { return (compare(type, a[i], b[i]) & true_if) != 0; });
    case op_cvt: return each([&](u64 i) { return type.extend(source_type.extend(a[i])); });
    case op_cvta: return each([&](u64 i) { return instruction.has(mod_to) ? a[i] - space_start : a[i] + space_start; });
    default: return false;
    }
}

} // namespace

void compute_integer(const Instruction &instruction, Mask active, const Sources &sources, Lanes &carry, Lanes &result) {
    if (instruction.has(mod_sat)) unknown_form();
    if (!compute_all_lanes(instruction, sources, result)) {
        for (u32 i : LanesIn{active})
            result[i] = compute_lane(instruction, sources.a[i], sources.b[i], sources.c[i], sources.d[i], carry[i]);
    }
    if (instruction.has(mod_relu)) {
        for (u64 &value : result.values)
            if (IntegerType(instruction.type).is_negative(value)) value = 0;
    }
}

u64 combine_integer(const Instruction &instruction, u64 old, u64 operand, u64 replacement) {
    const IntegerType type(instruction.type);
    if (instruction.has(mod_add)) return old + operand;
    if (instruction.has(mod_and)) return old & operand;
    if (instruction.has(mod_or)) return old | operand;
    if (instruction.has(mod_xor)) return old ^ operand;
    if (instruction.has(mod_exch)) return operand;
    if (instruction.has(mod_cas)) return compare(type, old, operand) == EQUAL ? replacement : old;
    if (instruction.has(mod_min)) return type.less(old, operand) ? old : operand;
    if (instruction.has(mod_max)) return type.less(old, operand) ? operand : old;
    unknown_form();
}

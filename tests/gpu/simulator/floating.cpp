// Floating-point instructions, and conversions to and from floating types.
#include "arithmetic.h"
#include <cfenv>
#include <cmath>

namespace {

constexpr u32 EXPONENT_BITS = 0x7F800000;
constexpr u32 FRACTION_BITS = 0x007FFFFF;
constexpr u32 CANONICAL_NAN = 0x7FFFFFFF;

// With the modifier .ftz, a subnormal float32 becomes zero. `ftz` is 0 or 1: a bool would prevent vectorization.
inline u32 flush(u32 bits, u32 ftz) { return bits & EXPONENT_BITS ? bits : bits & ~(FRACTION_BITS * ftz); }

template <class T>
inline T from_bits(u64 bits, u32 ftz = 0) {
    if constexpr (sizeof(T) == 4)
        return __builtin_bit_cast(T, flush(bits, ftz));
    else
        return __builtin_bit_cast(T, bits);
}

inline u64 to_bits(float value, u32 ftz = 0) {
    return std::isnan(value) ? CANONICAL_NAN : flush(__builtin_bit_cast(u32, value), ftz);
}

inline u64 to_bits(double value, u32 = 0) { return __builtin_bit_cast(u64, value); }

// PTX's min and max ignore a NaN, and order -0 before +0.
template <class T>
T minimum(T a, T b) {
    if (a == b && std::signbit(a)) return a;
    return a < b || std::isnan(b) ? a : b;
}

template <class T>
T maximum(T a, T b) {
    if (a == b && std::signbit(b)) return a;
    return a > b || std::isnan(b) ? a : b;
}

template <class T>
T saturate(T value) {
    if (value > 1) return 1;
    return value > 0 ? value : 0;
}

template <class T>
Ordering compare(T a, T b) {
    if (a < b) return LESS;
    if (a == b) return EQUAL;
    if (a > b) return GREATER;
    return UNORDERED;
}

// This and `convert` are not inlined, so that the compiler cannot move them past a change of the rounding mode.
template <class T>
[[gnu::noinline]] void calculate(const Instruction &instruction, Sources sources, Lanes &__restrict result) {
    const u32 ftz = instruction.has(mod_ftz);
    const u64 true_if = instruction.true_if;
    auto a = [=](u64 i) { return from_bits<T>(sources.a[i], ftz); };
    auto b = [=](u64 i) { return from_bits<T>(sources.b[i], ftz); };
    auto c = [=](u64 i) { return from_bits<T>(sources.c[i], ftz); };
    auto each = [&](auto value) {
        for_all_lanes(result, [=](u64 i) { return to_bits(value(i), ftz); });
        if (instruction.has(mod_sat))
            for (u64 &bits : result.values)
                bits = to_bits(saturate(from_bits<T>(bits)));
    };
    switch (instruction.opcode) {
    case op_add: return each([=](u64 i) { return a(i) + b(i); });
    case op_sub: return each([=](u64 i) { return a(i) - b(i); });
    case op_mul: return each([=](u64 i) { return a(i) * b(i); });
    case op_div: return each([=](u64 i) { return a(i) / b(i); });
    case op_mad:
    case op_fma: return each([=](u64 i) { return std::fma(a(i), b(i), c(i)); });
    case op_abs: return each([=](u64 i) { return std::abs(a(i)); });
    case op_neg: return each([=](u64 i) { return -a(i); });
    case op_min: return each([=](u64 i) { return minimum(a(i), b(i)); });
    case op_max: return each([=](u64 i) { return maximum(a(i), b(i)); });
    case op_copysign: return each([=](u64 i) { return std::copysign(b(i), a(i)); });
    case op_sqrt: return each([=](u64 i) { return std::sqrt(a(i)); });
    case op_rsqrt: return each([=](u64 i) { return 1 / std::sqrt(a(i)); });
    case op_rcp: return each([=](u64 i) { return 1 / a(i); });
    case op_ex2: return each([=](u64 i) { return std::exp2(a(i)); });
    case op_lg2: return each([=](u64 i) { return std::log2(a(i)); });
    case op_sin: return each([=](u64 i) { return std::sin(a(i)); });
    case op_cos: return each([=](u64 i) { return std::cos(a(i)); });
    case op_setp: return for_all_lanes(result, [=](u64 i) { return (compare(a(i), b(i)) & true_if) != 0; });
    default: unknown_form();
    }
}

template <class T>
T from_integer(Type type, u64 bits) {
    const u64 value = IntegerType(type).extend(bits);
    return type.is_signed() ? (T)(i64)value : (T)value;
}

double read_source(const Instruction &instruction, u64 bits) {
    const Type type = instruction.source_type;
    if (!type.is_floating()) {
        if (instruction.type.bits == 32) return from_integer<float>(type, bits); // a double would be rounded twice
        return from_integer<double>(type, bits);
    }
    if (type.bits == 64) return from_bits<double>(bits);
    if (type.bits == 32) return from_bits<float>(bits, instruction.has(mod_ftz));
    return __builtin_bit_cast(_Float16, (u16)bits);
}

double round_as_asked(const Instruction &instruction, double value) {
    if (instruction.has(mod_rni)) return std::nearbyint(value);
    if (instruction.has(mod_rzi)) return std::trunc(value);
    if (instruction.has(mod_rmi)) return std::floor(value);
    if (instruction.has(mod_rpi)) return std::ceil(value);
    return value;
}

// A value outside the type's range is clamped.
u64 to_integer(const Instruction &instruction, double value) {
    const IntegerType type(instruction.type);
    if (std::isnan(value)) {
        const bool is_wide = instruction.source_type.bits == 64 || type.bits == 64;
        return is_wide ? 1ull << (type.bits - 1) : 0;
    }
    const u64 largest = type.mask - type.sign;
    if (value >= (double)largest) return largest;
    if (value <= -(double)type.sign) return -type.sign;
    if (value < 0) return (i64)value;
    return (u64)value;
}

[[gnu::noinline]] u64 convert(const Instruction &instruction, u64 bits) {
    double value = round_as_asked(instruction, read_source(instruction, bits));
    if (!instruction.type.is_floating()) return to_integer(instruction, value);
    if (instruction.has(mod_sat)) value = saturate(value);
    if (instruction.type.bits == 64) return to_bits(value);
    if (instruction.type.bits == 32) return to_bits((float)value, instruction.has(mod_ftz));
    return __builtin_bit_cast(u16, (_Float16)value);
}

// While it exists, the host rounds as the instruction says.
class Rounding {
    int mode = FE_TONEAREST;

  public:
    explicit Rounding(const Instruction &instruction) {
        if (instruction.has(mod_rz)) mode = FE_TOWARDZERO;
        if (instruction.has(mod_rm)) mode = FE_DOWNWARD;
        if (instruction.has(mod_rp)) mode = FE_UPWARD;
        if (mode != FE_TONEAREST) fesetround(mode);
    }

    ~Rounding() {
        if (mode != FE_TONEAREST) fesetround(FE_TONEAREST);
    }
};

} // namespace

void compute_floating(const Instruction &instruction, Mask active, const Sources &sources, Lanes &result) {
    const Rounding rounding(instruction);
    if (instruction.opcode == op_cvt) {
        for (u32 lane : LanesIn{active})
            result[lane] = convert(instruction, sources.a[lane]);
    } else if (instruction.type.bits == 32) {
        calculate<float>(instruction, sources, result);
    } else if (instruction.type.bits == 64) {
        calculate<double>(instruction, sources, result);
    } else {
        unknown_form();
    }
}

// The only floating-point atomic is the sum, which always flushes a float32.
u64 combine_floating(const Instruction &instruction, u64 old, u64 operand) {
    const u32 ftz = 1;
    if (instruction.type.bits == 32) return to_bits(from_bits<float>(old, ftz) + from_bits<float>(operand, ftz), ftz);
    if (instruction.type.bits == 64) return to_bits(from_bits<double>(old) + from_bits<double>(operand));
    unknown_form();
}

// The instructions that compute a lane's result from its own registers.
#pragma once
#include "kernel.h"

using Mask = u32; // one bit for each lane
constexpr Mask ALL_LANES = ~0u;

inline u32 first_lane(Mask mask) { return __builtin_ctz(mask); }

inline Mask without_first_lane(Mask mask) { return mask & (mask - 1); }

inline u64 low_bits(int count) { return count >= 64 ? ~0ull : (1ull << count) - 1; }

// For loops over a mask: for (u32 lane : LanesIn{mask}).
struct LanesIn {
    Mask rest;

    LanesIn begin() const { return *this; }

    LanesIn end() const { return {0}; }

    bool operator!=(LanesIn other) const { return rest != other.rest; }

    void operator++() { rest = without_first_lane(rest); }

    u32 operator*() const { return first_lane(rest); }
};

// Reads the low bits of a register as an integer of some type.
struct IntegerType {
    u64 bits, mask;
    u64 sign; // the sign bit, or 0 for an unsigned type

    explicit IntegerType(Type type)
        : bits(type.bits), mask(low_bits(type.bits)), sign(type.is_signed() ? 1ull << (type.bits - 1) : 0) {}

    u64 extend(u64 value) const { return ((value & mask) ^ sign) - sign; }

    bool less(u64 a, u64 b) const { return ((a & mask) ^ sign) < ((b & mask) ^ sign); }

    bool is_negative(u64 value) const { return value & sign; }
};

// The operands after the result.
struct Sources {
    const Lanes &a, &b, &c, &d;
};

// Cheap operations are done for inactive lanes too, so that the compiler can vectorize this loop.
template <class Function>
inline void for_all_lanes(Lanes &__restrict result, Function function) {
    for (u64 lane = 0; lane < WARP_SIZE; lane++)
        result[lane] = function(lane);
}

[[noreturn]] inline void unknown_form() { not_simulated("this form of an instruction"); }

void compute_integer(const Instruction &instruction, Mask active, const Sources &sources, Lanes &carry, Lanes &result);
void compute_floating(const Instruction &instruction, Mask active, const Sources &sources, Lanes &result);

// One step of atom, red or redux. Only atom.cas has a replacement.
u64 combine_integer(const Instruction &instruction, u64 old, u64 operand, u64 replacement = 0);
u64 combine_floating(const Instruction &instruction, u64 old, u64 operand);

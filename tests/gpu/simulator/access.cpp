// Loads, stores and atomics, with checks of their bounds, alignment and device.
#include "races.h"

namespace {

Region *region_numbered(const Warp &warp, u64 number, Region &local) {
    if (number == SHARED) return &warp.block->shared;
    if (number == PARAM) return &warp.block->arguments;
    if (number == LOCAL) return &local;
    Region *region = find_region(number << REGION_SHIFT);
    require(region, ILLEGAL_ADDRESS, "illegal address");
    require(region->device == warp.kernel->device, ILLEGAL_ADDRESS, "memory of another device");
    return region;
}

[[noreturn]] void out_of_bounds(u64 offset, u64 size) {
    throw Fault{ILLEGAL_ADDRESS,
                "offset " + std::to_string(offset) + " in a region of " + std::to_string(size) + " bytes"};
}

u64 combine(const Instruction &instruction, u64 old, u64 operand, u64 replacement = 0) {
    if (instruction.type.is_floating()) return combine_floating(instruction, old, operand);
    return combine_integer(instruction, old, operand, replacement);
}

// Move one lane's values. Returns whether a store has changed the memory.
template <class Word>
bool transfer(Warp &warp, const Instruction &instruction, IntegerType type, u32 lane, Word *memory) {
    auto operand = [&](int index) -> u64 & { return warp[instruction.operands[index]][lane]; };
    bool has_changed = false;
    if (instruction.opcode == op_ld) {
        for (int i = 0; i < instruction.vector_length; i++)
            operand(i) = type.extend(memory[i]);
    } else if (instruction.opcode == op_st) {
        for (int i = 0; i < instruction.vector_length; i++) {
            has_changed |= memory[i] != (Word)operand(i);
            memory[i] = operand(i);
        }
    } else if (instruction.opcode == op_red) {
        *memory = combine(instruction, *memory, operand(0));
    } else {
        const Word old = *memory;
        *memory = combine(instruction, old, operand(1), operand(2));
        operand(0) = old;
    }
    return has_changed;
}

template <class Word>
void access_words(Warp &warp, const Instruction &instruction, Mask active) {
    const IntegerType type(instruction.type);
    const Lanes &addresses = warp[instruction.address];
    if (instruction.space == PARAM && instruction.address < 0 && instruction.vector_length == 1 &&
        active == ALL_LANES) {
        // Much of a short kernel is the loading of its arguments, which are the same for all lanes.
        const Word argument = *(Word *)(warp.block->arguments.bytes + addresses[0] + instruction.offset);
        warp[instruction.operands[0]].fill(type.extend(argument));
        return;
    }

    const u64 size = sizeof(Word) * instruction.vector_length;
    const bool is_atomic = instruction.opcode == op_atom || instruction.opcode == op_red;
    Region local{warp.local_memory, warp.kernel->local_bytes};
    Region *region = nullptr;
    u64 number = 0; // of the region, which is mostly that of the previous lane
    for (u32 lane : LanesIn{active}) {
        u64 address = addresses[lane] + instruction.offset;
        if (instruction.space != GLOBAL) address = instruction.space << REGION_SHIFT | (u32)address;
        if (!region || number != address >> REGION_SHIFT) {
            number = address >> REGION_SHIFT;
            region = region_numbered(warp, number, local);
        }
        const u64 offset = address & OFFSET_MASK;
        if (offset + size > region->size) out_of_bounds(offset, region->size);
        if (offset & (size - 1)) throw Fault{MISALIGNED_ADDRESS, "misaligned address"};

        u8 *memory = region->bytes + offset;
        if (number == LOCAL) memory += lane * local.size;
        const bool has_changed = transfer(warp, instruction, type, lane, (Word *)memory);
        if (warp.block->looks_for_races && !is_atomic && number != LOCAL && number != PARAM)
            watch_for_race(warp, instruction, {region, offset, size, warp.first_thread + lane, has_changed});
    }
}

} // namespace

void access_memory(Warp &warp, const Instruction &instruction, Mask active) {
    switch (instruction.type.bits) {
    case 64: return access_words<u64>(warp, instruction, active);
    case 32: return access_words<u32>(warp, instruction, active);
    case 16: return access_words<u16>(warp, instruction, active);
    case 8: return access_words<u8>(warp, instruction, active);
    default: unknown_form();
    }
}

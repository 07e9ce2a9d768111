// The interpreter of a warp. An instruction is executed at once for all lanes that have reached it.
#include "warp.h"

namespace {

constexpr u64 UNDEFINED = 0xFFFADEAD; // what a shuffle reads from an inactive lane; NaN as a float32

// --- Registers ---

void assign(Lanes &__restrict target, const Lanes &source, u64 active) {
    if (active == ALL_LANES) {
        target = source;
        return;
    }
    for (u64 lane = 0; lane < WARP_SIZE; lane++)
        target[lane] = active >> lane & 1 ? source[lane] : target[lane];
}

Mask lanes_where(const Lanes &predicate) {
    u64 mask = 0;
    for (u64 lane = 0; lane < WARP_SIZE; lane++)
        mask |= (predicate[lane] & 1) << lane;
    return mask;
}

void pack(Warp &warp, const Instruction &instruction, Lanes &result) {
    const int width = instruction.type.bits / instruction.vector_length;
    result.fill(0);
    for (int i = 0; i < instruction.vector_length; i++) {
        const Lanes &part = warp[instruction.operands[i + 1]];
        for (u64 lane = 0; lane < WARP_SIZE; lane++)
            result[lane] |= (part[lane] & low_bits(width)) << i * width;
    }
}

void unpack(Warp &warp, const Instruction &instruction, Mask active) {
    const int width = instruction.type.bits / instruction.vector_length;
    const Lanes &whole = warp[instruction.operands[instruction.vector_length]];
    for (int i = 0; i < instruction.vector_length; i++) {
        Lanes part;
        for_all_lanes(part, [&](u64 lane) { return whole[lane] >> i * width; });
        assign(warp[instruction.operands[i]], part, active);
    }
}

// --- Exchanges between lanes ---

void vote(const Instruction &instruction, Mask active, const Sources &sources, Lanes &result) {
    const Mask in_favor = lanes_where(sources.a);
    for_all_lanes(result, [&](u64 lane) -> u64 {
        const Mask voters = active & sources.b[lane];
        const Mask ballot = in_favor & voters;
        if (instruction.has(mod_ballot)) return ballot;
        if (instruction.has(mod_any)) return ballot != 0;
        return ballot == voters;
    });
}

u64 reduce(const Instruction &instruction, Mask active, const Lanes &values) {
    u64 total = values[first_lane(active)];
    for (u32 lane : LanesIn{without_first_lane(active)})
        total = combine_integer(instruction, total, values[lane]);
    return total;
}

int shuffle_source(const Instruction &instruction, int lane, int argument, int segment_mask) {
    if (instruction.has(mod_up)) return lane - argument;
    if (instruction.has(mod_down)) return lane + argument;
    if (instruction.has(mod_bfly)) return lane ^ argument;
    return (lane & segment_mask) | (argument & ~segment_mask);
}

void shuffle(Warp &warp, const Instruction &instruction, Mask active, const Sources &sources, Lanes &result) {
    for (u32 lane : LanesIn{active}) {
        const int clamp = sources.c[lane] % WARP_SIZE;
        const int segment_mask = (sources.c[lane] >> 8) % WARP_SIZE;
        const int limit = (lane & segment_mask) | (clamp & ~segment_mask);
        int source = shuffle_source(instruction, lane, sources.b[lane] % WARP_SIZE, segment_mask);
        const bool is_in_range = instruction.has(mod_up) ? source >= limit : source <= limit;
        if (!is_in_range) source = lane;
        result[lane] = active >> source & 1 ? sources.a[source] : UNDEFINED;
        if (instruction.second_result != ZERO) warp[instruction.second_result][lane] = is_in_range;
    }
}

// --- Execution ---

void compute(Warp &warp, const Instruction &instruction, Mask active, Lanes &result) {
    const Slot *operands = instruction.operands;
    const Sources sources{warp[operands[1]], warp[operands[2]], warp[operands[3]], warp[operands[4]]};
    switch (instruction.opcode) {
    case op_mov: result = sources.a; return;
    case op_selp: return for_all_lanes(result, [&](u64 i) { return sources.c[i] & 1 ? sources.a[i] : sources.b[i]; });
    case op_pack: return pack(warp, instruction, result);
    case op_activemask: return result.fill(active);
    case op_vote: return vote(instruction, active, sources, result);
    case op_redux: return result.fill(reduce(instruction, active, sources.a));
    case op_shfl: return shuffle(warp, instruction, active, sources, result);
    default:
        if (instruction.type.is_floating() || instruction.source_type.is_floating())
            return compute_floating(instruction, active, sources, result);
        return compute_integer(instruction, active, sources, warp[CARRY], result);
    }
}

void execute(Warp &warp, const Instruction &instruction, Mask active) {
    switch (instruction.opcode) {
    case op_ld:
    case op_st:
    case op_atom:
    case op_red: return access_memory(warp, instruction, active);
    case op_unpack: return unpack(warp, instruction, active);
    case op_bar: warp.last_barrier = now; return;
    case op_membar: warp.block->published[warp.first_thread / MAX_THREADS] = warp.block->last_barrier; return;
    case op_nanosleep: throw Fault{LAUNCH_FAILED, "a block waits for one that has not started"};
    case op_trap: throw Fault{FAILED_ASSERTION, "trap or failed assertion"};
    default:
        Lanes result;
        compute(warp, instruction, active, result);
        assign(warp[instruction.operands[0]], result, active);
    }
}

// --- Control flow ---

Mask passing_guard(Warp &warp, const Instruction &instruction) {
    if (instruction.guard == ZERO) return ALL_LANES;
    const Mask holds = lanes_where(warp[instruction.guard]);
    return instruction.guard_is_negated ? ~holds : holds;
}

// The lanes that must execute an instruction together. Most instructions name none.
Mask members_of(Warp &warp, const Instruction &instruction, u32 lane) {
    switch (instruction.opcode) {
    case op_bar: return warp[instruction.operands[0]][lane];
    case op_vote:
    case op_redux: return warp[instruction.operands[2]][lane];
    case op_shfl: return warp[instruction.operands[4]][lane];
    default: return 0;
    }
}

void set_counters(Warp &warp, Mask lanes, int counter) {
    for (u32 lane : LanesIn{lanes})
        warp.counters[lane] = counter;
}

// Run lanes that are at the same instruction, until they part, exit, have to wait, or reach `stop`.
void run_group(Warp &warp, Mask group, int stop) {
    while (warp.counter < stop) {
        const Instruction &instruction = warp.kernel->code[warp.counter];
        const Mask active = group & passing_guard(warp, instruction);
        const int next = warp.counter + 1;
        if (!active) {
            warp.counter = next;
        } else if (instruction.opcode == op_bra && active == group) {
            warp.counter = instruction.target;
        } else if (instruction.opcode == op_bra) {
            set_counters(warp, active, instruction.target);
            return set_counters(warp, group & ~active, next);
        } else if (instruction.opcode == op_exit) {
            warp.alive &= ~active;
            warp.waiting = 0; // others may have waited for these lanes
            return set_counters(warp, group, next);
        } else if (instruction.opcode == op_bar && !instruction.has(mod_warp)) {
            warp.at_barrier |= active;
            return set_counters(warp, group, next);
        } else {
            const Mask members = members_of(warp, instruction, first_lane(active));
            if (members & warp.alive & ~group) {
                warp.waiting |= group;
                break;
            }
            if (members) warp.last_meeting = ++now;
            execute(warp, instruction, active);
            warp.counter = next;
        }
    }
    set_counters(warp, group, warp.counter);
}

} // namespace

// The lanes that are furthest behind go first, and stop where the next ones are, so that they rejoin them.
void advance(Warp &warp) {
    warp.at_barrier = 0;
    warp.waiting = 0;
    while (const Mask unfinished = warp.alive & ~warp.at_barrier) {
        const Mask ready = unfinished & ~warp.waiting;
        require(ready, LAUNCH_FAILED, "deadlock in a warp");
        int start = INT32_MAX;
        for (u32 lane : LanesIn{ready})
            start = std::min(start, warp.counters[lane]);

        Mask group = 0;
        int stop = INT32_MAX;
        for (u32 lane : LanesIn{unfinished}) {
            if (warp.counters[lane] == start) group |= 1u << lane;
            if (warp.counters[lane] > start) stop = std::min(stop, warp.counters[lane]);
        }
        warp.waiting &= ~group;
        warp.counter = start;
        run_group(warp, group, stop);
    }
}

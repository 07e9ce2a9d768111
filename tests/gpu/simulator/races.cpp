#include "races.h"

namespace {

constexpr u64 MAX_WATCHED_BYTES = 4 << 20; // of a region, whose history is 16 times as large

bool same_block(u32 thread, u32 other) { return thread / MAX_THREADS == other / MAX_THREADS; }

bool same_warp(u32 thread, u32 other) { return thread / WARP_SIZE == other / WARP_SIZE; }

// Whether the earlier block has passed a barrier and a fence since its access, and this one has passed a fence.
bool is_published(const Block &block, const Access &access, Stamp earlier) {
    if (!block.fences_order) return false;
    return earlier.time < block.published[earlier.thread / MAX_THREADS] && block.published[access.thread / MAX_THREADS];
}

// Whether nothing orders an earlier access before this one. Within the warp, all before `warp_ordered` are ordered.
bool is_concurrent(const Block &block, const Access &access, Stamp earlier, Time warp_ordered) {
    if (earlier.time < block.launched || earlier.thread == access.thread) return false;
    if (!same_block(earlier.thread, access.thread))
        return access.region != &block.shared && !is_published(block, access, earlier);
    if (earlier.time < block.last_barrier) return false;
    return !same_warp(earlier.thread, access.thread) || earlier.time >= warp_ordered;
}

// This and `record_write` return the kind of the race, or null.
const char *record_read(const Warp &warp, const Access &access, ByteHistory &byte, bool is_non_coherent) {
    const Block &block = *warp.block;
    if (is_non_coherent && byte.last_write.time >= block.launched) return "non-coherent read after write";
    if (is_concurrent(block, access, byte.last_write, warp.last_barrier)) return "read after write";
    // There is room for one reader. A concurrent one of another warp stays, as it would race with this warp's write.
    if (same_warp(byte.last_read.thread, access.thread) ||
        !is_concurrent(block, access, byte.last_read, warp.last_meeting))
        byte.last_read = {access.thread, now};
    return nullptr;
}

const char *record_write(const Warp &warp, const Access &access, ByteHistory &byte) {
    if (access.changes_memory) {
        if (is_concurrent(*warp.block, access, byte.last_write, warp.last_barrier)) return "write after write";
        if (is_concurrent(*warp.block, access, byte.last_read, warp.last_meeting)) return "write after read";
    }
    byte.last_write = {access.thread, now};
    return nullptr;
}

void report(const Launch &launch, const char *race, int line) {
    FILE *log = fopen(launch.race_log.c_str(), "a");
    require(log, LAUNCH_FAILED, "a race, which cannot be written to the file SIMGPU_RACES");
    fprintf(log, "simulated GPU: race, %s, in %s, PTX line %d\n", race, launch.kernel->name.c_str(), line);
    fclose(log);
}

} // namespace

void watch_for_race(const Warp &warp, const Instruction &instruction, const Access &access) {
    Region &region = *access.region;
    if (region.size > MAX_WATCHED_BYTES || instruction.has(mod_volatile)) return;
    if (!region.history) region.history = (ByteHistory *)calloc(region.size, sizeof(ByteHistory));
    for (u64 i = 0; i < access.size; i++) {
        ByteHistory &byte = region.history[access.offset + i];
        const char *race;
        if (instruction.opcode == op_ld)
            race = record_read(warp, access, byte, instruction.has(mod_nc));
        else
            race = record_write(warp, access, byte);
        if (race) {
            report(warp.block->launch, race, instruction.line);
            warp.block->looks_for_races = false;
            return;
        }
    }
}

// Run a launch. Its blocks go in random order, and so do the warps of a block between two barriers.
#include "races.h"

namespace {

// These are large, so all launches use the same.
auto &register_file = *new vector<Lanes>;
ByteHistory shared_history[MAX_SHARED_BYTES];

vector<u32> random_order(u64 count) {
    static u64 state = setting("SIMGPU_SEED", 1); // of a linear congruential generator
    vector<u32> order(count);
    for (u32 i = 0; i < count; i++) {
        state = state * 6364136223846793005 + 1;
        order[i] = i;
        std::swap(order[i], order[(state >> 33) % (i + 1)]);
    }
    return order;
}

void fill_axes(Lanes *axes, Dim3 value) {
    axes[0].fill(value.x);
    axes[1].fill(value.y);
    axes[2].fill(value.z);
}

// Set the special registers that are the same in all blocks.
void set_thread_registers(Lanes *registers, const Launch &launch, u32 first_thread) {
    fill_axes(registers + NTID, launch.block);
    fill_axes(registers + NCTAID, launch.grid);
    for (u32 lane = 0; lane < WARP_SIZE; lane++) {
        const Dim3 thread = launch.block.position_of(first_thread + lane);
        registers[TID][lane] = thread.x;
        registers[TID + 1][lane] = thread.y;
        registers[TID + 2][lane] = thread.z;
        registers[LANEID][lane] = lane;
    }
}

// The warps of block 0, before their first instruction.
vector<Warp> make_warps(Block &block, u8 *local_memory) {
    Kernel &kernel = *block.launch.kernel;
    const u32 threads = block.launch.block.count();
    vector<Warp> warps((threads + WARP_SIZE - 1) / WARP_SIZE, Warp{&block, &kernel});
    register_file.resize(std::max(register_file.size(), warps.size() * kernel.registers));
    for (u32 i = 0; i < warps.size(); i++) {
        Warp &warp = warps[i];
        warp.registers = &register_file[i * kernel.registers];
        warp.first_thread = i * WARP_SIZE;
        warp.local_memory = local_memory + warp.first_thread * kernel.local_bytes;
        warp.alive = low_bits(threads - warp.first_thread);
        set_thread_registers(warp.registers, block.launch, warp.first_thread);
    }
    return warps;
}

// Returns false if all threads have exited instead.
bool run_to_barrier(vector<Warp> &warps) {
    int after_barrier = 0;
    for (u32 index : random_order(warps.size())) {
        Warp &warp = warps[index];
        try {
            advance(warp);
            for (u32 lane : LanesIn{warp.at_barrier}) {
                if (after_barrier == 0) after_barrier = warp.counters[lane];
                require(warp.counters[lane] == after_barrier, LAUNCH_FAILED, "threads wait at different barriers");
            }
        } catch (Fault &fault) {
            const int line = warp.kernel->code[warp.counter].line;
            fault.reason += ", in " + warp.kernel->name + ", PTX line " + std::to_string(line);
            throw;
        }
    }
    return after_barrier != 0;
}

void run_block(Block &block, u32 index, vector<Warp> warps) {
    std::fill_n(block.shared.bytes, block.shared.size, POISON);
    for (Warp &warp : warps) {
        warp.first_thread += index * MAX_THREADS;
        fill_axes(warp.registers + CTAID, block.launch.grid.position_of(index));
    }
    do {
        block.last_barrier = ++now;
    } while (run_to_barrier(warps));
}

} // namespace

void run_grid(Launch &launch) {
    vector<u8> shared_memory(launch.shared_bytes);
    vector<u8> local_memory(launch.block.count() * launch.kernel->local_bytes, POISON);
    Block block{launch};
    block.shared = {shared_memory.data(), shared_memory.size(), launch.kernel->device, shared_history};
    block.arguments = {launch.arguments.data(), launch.arguments.size()};
    block.looks_for_races = !launch.race_log.empty();
    block.fences_order = setting("SIMGPU_FENCES", 1);
    block.published.resize(launch.grid.count());
    block.launched = ++now;
    const vector<Warp> warps = make_warps(block, local_memory.data());
    for (u32 index : random_order(launch.grid.count()))
        run_block(block, index, warps);
}

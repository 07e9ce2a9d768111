// The state of a running kernel. One block runs at a time, and one of its warps.
#pragma once
#include "arithmetic.h"

// A logical time, which advances at each launch and barrier. The race detector orders accesses by it.
using Time = u32;
inline Time now = 1;

struct Block {
    Launch &launch;
    Region shared, arguments;
    bool looks_for_races; // until the first one of the launch
    bool fences_order;
    Time launched, last_barrier;
    vector<Time> published; // for each block of the grid: the last barrier before its last fence, or 0
};

struct Warp {
    Block *block;
    Kernel *kernel;
    Lanes *registers;
    u8 *local_memory; // of all lanes, one after the other
    u32 first_thread; // the number of lane 0 in the grid, counting MAX_THREADS for each block
    Mask alive;
    Mask at_barrier;         // these lanes wait for the block
    Mask waiting;            // these wait for other lanes of the warp
    Time last_barrier;       // __syncwarp
    Time last_meeting;       // also a shuffle, a vote or a reduction
    int counters[WARP_SIZE]; // the next instruction of each lane
    int counter;             // that of the lanes that are running

    Lanes &operator[](Slot slot) { return slot < 0 ? kernel->constants[~slot] : registers[slot]; }
};

// Run until all lanes have exited or reached a barrier of the block.
void advance(Warp &warp);

// Execute ld, st, atom or red.
void access_memory(Warp &warp, const Instruction &instruction, Mask active);

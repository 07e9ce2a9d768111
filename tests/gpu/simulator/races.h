// Two threads race if one changes a byte that the other reads or writes, with no barrier between them.
#pragma once
#include "warp.h"

struct Stamp {
    u32 thread;
    Time time;
};

struct ByteHistory {
    Stamp last_write, last_read;
};

// A lane's load or store.
struct Access {
    Region *region;
    u64 offset, size;
    u32 thread;
    bool changes_memory;
};

// Record an access, and append a line to the launch's log if it races with an earlier one.
void watch_for_race(const Warp &warp, const Instruction &instruction, const Access &access);

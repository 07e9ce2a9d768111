// Device memory. An address is the number of a region, shifted, plus an offset. The host cannot dereference it.
#pragma once
#include "common.h"

constexpr u64 REGION_SHIFT = 36;
constexpr u64 OFFSET_MASK = (1ull << REGION_SHIFT) - 1;
constexpr u64 FIRST_ALLOCATION = 4096; // puts device addresses above all those of the host
constexpr u8 POISON = 0xFF;            // fills fresh memory; as a floating-point number, it is NaN

// PTX's state spaces. All but GLOBAL are also numbers of regions.
enum Space : u64 { GLOBAL, SHARED, LOCAL, PARAM };

struct ByteHistory;

struct Region {
    u8 *bytes;
    u64 size;
    int device;
    ByteHistory *history; // null until the race detector needs it
};

inline thread_local int current_device;
inline const u64 TOTAL_BYTES = setting("SIMGPU_MEGABYTES", 4096) << 20;

inline bool is_on_device(u64 address) { return address >> REGION_SHIFT >= FIRST_ALLOCATION; }

u64 free_bytes();
u64 allocate(u64 size);
void release(Region &region);
Region *find_region(u64 address);        // null if there is none
u8 *host_pointer(u64 address, u64 size); // throws if out of bounds

u64 allocate_pinned(u64 size);
void release_pinned(u64 address);
bool is_pinned(u64 address);

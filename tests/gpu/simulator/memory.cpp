#include "memory.h"
#include "queue.h"
#include <deque>
#include <map>

// These are never destroyed, because CuPy frees memory while the process exits.
static auto &regions = *new std::deque<Region>; // numbers are not reused, so a use after free is caught
static auto &pinned_start_by_end = *new std::map<u64, u64>;
static u64 used_bytes;

u64 free_bytes() { return TOTAL_BYTES - used_bytes; }

u64 allocate(u64 size) {
    if (size > free_bytes()) finish_all(); // the queue may hold releases
    require(size <= free_bytes(), OUT_OF_MEMORY);
    u8 *bytes = (u8 *)malloc(size);
    memset(bytes, POISON, size);
    used_bytes += size;
    regions.push_back({bytes, size, current_device});
    return (FIRST_ALLOCATION + regions.size() - 1) << REGION_SHIFT;
}

void release(Region &region) {
    used_bytes -= region.size;
    free(region.bytes);
    free(region.history);
    region = {};
}

Region *find_region(u64 address) {
    const u64 index = (address >> REGION_SHIFT) - FIRST_ALLOCATION;
    if (index >= regions.size() || !regions[index].bytes) return nullptr;
    return &regions[index];
}

u8 *host_pointer(u64 address, u64 size) {
    const Region *region = find_region(address);
    const u64 offset = address & OFFSET_MASK;
    require(region && offset + size <= region->size, ILLEGAL_ADDRESS, "a copy or a library call is out of bounds");
    return region->bytes + offset;
}

u64 allocate_pinned(u64 size) {
    void *bytes = valloc(size);
    memset(bytes, POISON, size);
    const u64 address = (u64)bytes;
    pinned_start_by_end[address + size] = address;
    return address;
}

void release_pinned(u64 address) {
    pinned_start_by_end.erase(pinned_start_by_end.upper_bound(address));
    free((void *)address);
}

bool is_pinned(u64 address) {
    const auto found = pinned_start_by_end.upper_bound(address);
    return found != pinned_start_by_end.end() && found->second <= address;
}

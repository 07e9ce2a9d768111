// The one stream. Work is done only when the host waits for it, so that a missing synchronization gives wrong results.
#pragma once
#include "common.h"
#include <functional>

// A function that Python calls. It may leave out trailing parameters that it ignores, which x86-64 allows.
#define API extern "C" [[gnu::visibility("default")]] Status

using Work = std::function<void()>;

void enqueue(Work work);
u64 enqueued_count();
u64 finished_count();
void finish_until(u64 count);
void finish_all();

// Run the body of an API function under the lock, and return its fault or the sticky one.
Status guarded(const Work &body);

// The first fault of queued work. As in CUDA, all later calls fail with it.
Status sticky_status();

// NOT_INITIALIZED in the fork of a process that has used CUDA.
Status process_status();

// Report an operation to `tracing` of simgpu.py.
void trace(const char *kind, const char *name = "", u64 size = 0);

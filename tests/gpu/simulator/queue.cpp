#include "queue.h"
#include <deque>
#include <mutex>
#include <unistd.h>

using Tracer = void (*)(const char *kind, const char *name, u64 size);

constexpr u64 MAX_PENDING = 1024;

static auto &pending = *new std::deque<Work>; // never destroyed, because CuPy makes calls while the process exits
static std::recursive_mutex lock;
static u64 finished;
static Status sticky;
static Tracer tracer;

static Status attempt(const Work &work) {
    if (sticky) return sticky;
    try {
        work();
    } catch (const Fault &fault) {
        if (!fault.reason.empty()) fprintf(stderr, "simulated GPU: %s\n", fault.reason.c_str());
        return fault.status;
    }
    return sticky; // the work may have waited for a faulty kernel
}

void enqueue(Work work) {
    pending.push_back(std::move(work));
    if (pending.size() > MAX_PENDING) finish_until(finished + 1);
}

u64 enqueued_count() { return finished + pending.size(); }

u64 finished_count() { return finished; }

void finish_until(u64 count) {
    for (; finished < count; finished++) {
        sticky = attempt(pending.front());
        pending.pop_front();
    }
}

void finish_all() { finish_until(enqueued_count()); }

Status guarded(const Work &body) {
    if (Status status = process_status()) return status;
    std::lock_guard held(lock);
    return attempt(body);
}

Status sticky_status() { return sticky; }

Status process_status() {
    static const pid_t first_user = getpid();
    return getpid() == first_user ? SUCCESS : NOT_INITIALIZED;
}

void trace(const char *kind, const char *name, u64 size) {
    if (tracer) tracer(kind, name, size);
}

API simTrace(Tracer callback) {
    tracer = callback;
    return SUCCESS;
}

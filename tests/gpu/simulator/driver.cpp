// The functions of the CUDA driver that CuPy calls: modules and launches.
#include "kernel.h"
#include "queue.h"

constexpr u64 MAX_PARAMETER_BYTES = 4096;

enum FunctionAttribute { MAX_THREADS_PER_BLOCK, SHARED_SIZE_BYTES };

struct Module {
    string ptx;
    int device;
};

API cuGetErrorName(int status, const char **name) {
    *name = strdup(("CUDA_ERROR_" + std::to_string(status)).c_str());
    return SUCCESS;
}

API cuGetErrorString(int, const char **text) {
    *text = "of the simulated GPU";
    return SUCCESS;
}

API cuCtxGetCurrent(u64 *context) {
    *context = current_device + 1; // any handle but null
    return SUCCESS;
}

API cuCtxGetDevice(int *device) {
    *device = current_device;
    return process_status();
}

API cuThreadExchangeStreamCaptureMode(int *) { return SUCCESS; }

API cuModuleLoadData(Module **module, const char *image) {
    trace("load");
    return guarded([&] {
        if (!strstr(image, ".version")) not_simulated("machine code");
        *module = new Module{image, current_device};
    });
}

API cuModuleUnload() { return SUCCESS; }

API cuModuleGetFunction(Kernel **kernel, Module *module, const char *name) {
    return guarded([&] {
        *kernel = new Kernel(parse_kernel(module->ptx, name));
        (*kernel)->device = module->device;
    });
}

API cuFuncGetAttribute(int *value, int attribute, Kernel *kernel) {
    return guarded([&] {
        *value = 0;
        if (attribute == MAX_THREADS_PER_BLOCK) *value = kernel->max_threads;
        if (attribute == SHARED_SIZE_BYTES) *value = kernel->shared_bytes;
    });
}

static void check_limits(const Launch &launch) {
    const Kernel &kernel = *launch.kernel;
    const Dim3 grid = launch.grid, block = launch.block;
    require(grid.count() && grid.x <= INT32_MAX && grid.y <= 65535 && grid.z <= 65535, INVALID_VALUE, "invalid grid");
    require(block.count() && block.count() <= kernel.max_threads && block.z <= 64, INVALID_VALUE, "invalid block");
    require(launch.shared_bytes <= MAX_SHARED_BYTES, INVALID_VALUE, "too much shared memory");
    require(kernel.parameter_bytes <= MAX_PARAMETER_BYTES, INVALID_VALUE, "too many parameters");
    require(kernel.device == current_device, INVALID_HANDLE, "a kernel of another device");
}

API cuLaunchKernel(Kernel *kernel, u32 grid_x, u32 grid_y, u32 grid_z, u32 block_x, u32 block_y, u32 block_z,
                   u32 dynamic_bytes, void * /* stream */, void **arguments) {
    Launch launch{kernel, {grid_x, grid_y, grid_z}, {block_x, block_y, block_z}, kernel->shared_bytes + dynamic_bytes};
    if (const char *file = getenv("SIMGPU_RACES")) launch.race_log = file;
    trace("launch", kernel->name.c_str(), launch.grid.count());
    return guarded([&] {
        check_limits(launch);
        launch.arguments.resize(kernel->parameter_bytes);
        for (Parameter parameter : kernel->parameters)
            memcpy(&launch.arguments[parameter.offset], *arguments++, parameter.size);
        enqueue([launch]() mutable { run_grid(launch); });
    });
}

// For `parameter_sizes` of simgpu.py. Returns 0 after the last parameter.
extern "C" [[gnu::visibility("default")]] int simParameterSize(Kernel *kernel, u32 index) {
    return index < kernel->parameters.size() ? kernel->parameters[index].size : 0;
}

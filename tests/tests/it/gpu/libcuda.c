/* A fake libcuda with the driver API functions that `rk gpu test` calls. It executes the test's kernel on the CPU.
 *
 *     -DVERSION=13000    the CUDA version that it reports
 *     -DINIT_ERROR=100   cuInit fails with this code
 *     -DWRONG_RESULT     the kernel computes one wrong value
 *     -DHANG             the kernel never finishes */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#ifndef VERSION
#define VERSION 12080
#endif
#ifndef INIT_ERROR
#define INIT_ERROR 0
#endif

enum { INVALID_VALUE = 1, NOT_INITIALIZED = 3, NO_DEVICE = 100, INVALID_CONTEXT = 201, NOT_FOUND = 500 };

static int initialized;
static void *current_context;

int cuGetErrorName(int error, const char **name) {
    *name = error == NO_DEVICE ? "CUDA_ERROR_NO_DEVICE" : NULL;
    return *name ? 0 : INVALID_VALUE;
}

int cuDriverGetVersion(int *version) { return *version = VERSION, 0; }

int cuInit(unsigned flags) {
    struct stat node;
    if (flags) return INVALID_VALUE;
    if (stat("/dev/nvidia0", &node) || !S_ISCHR(node.st_mode)) return NO_DEVICE;
    initialized = !INIT_ERROR;
    return INIT_ERROR;
}

int cuDeviceGet(int *device, int index) { return *device = index, initialized ? 0 : NOT_INITIALIZED; }

/* The name shows a test which user runs the program. */
int cuDeviceGetName(char *name, int length, int device) {
    return snprintf(name, (size_t)length, "Fake GPU %d of user %u", device, getuid()), 0;
}

int cuDevicePrimaryCtxRetain(void **context, int device) { return *context = &initialized, device ? INVALID_VALUE : 0; }
int cuCtxSetCurrent(void *context) { return current_context = context, 0; }

int cuModuleLoadData(void **module, const void *image) {
    return *module = strdup(image), current_context ? 0 : INVALID_CONTEXT;
}

int cuModuleGetFunction(void **function, void *module, const char *name) {
    char entry[128];
    snprintf(entry, sizeof entry, ".entry %s(", name);
    *function = strstr(module, entry);
    return *function ? 0 : NOT_FOUND;
}

int cuMemAlloc_v2(unsigned long long *device, size_t bytes) { return *device = (uintptr_t)malloc(bytes), 0; }
int cuMemcpyHtoD_v2(unsigned long long device, const void *host, size_t bytes) { return memcpy((void *)device, host, bytes), 0; }
int cuMemcpyDtoH_v2(void *host, unsigned long long device, size_t bytes) { return memcpy(host, (void *)device, bytes), 0; }

int cuLaunchKernel(void *function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x, unsigned block_y,
                   unsigned block_z, unsigned shared_bytes, void *stream, void **parameters, void **extra) {
    if (!function || grid_y * grid_z * block_y * block_z != 1 || shared_bytes || stream || extra) return INVALID_VALUE;
    unsigned *values = *(unsigned **)parameters[0];
    for (unsigned i = 0; i < grid_x * block_x; i++) values[i] = values[i] * 3 + i;
#ifdef WRONG_RESULT
    values[4711] ^= 1;
#endif
    return 0;
}

int cuCtxSynchronize(void) {
#ifdef HANG
    for (;;) pause();
#endif
    return 0;
}

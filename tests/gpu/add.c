/* Adds two vectors on the GPU and compares the result with the CPU's. Only the driver is required: the kernel is PTX,
 * which the driver compiles, and the container's own dynamic loader finds libcuda. */
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>

typedef unsigned long long address;

static const char *const KERNEL =
    ".version 6.0\n.target sm_50\n.address_size 64\n"
    ".visible .entry add(.param .u64 a, .param .u64 b, .param .u64 sum, .param .u32 count) {\n"
    "  .reg .pred %p; .reg .u32 %r<8>; .reg .u64 %d<8>;\n"
    "  mov.u32 %r1, %ctaid.x; mov.u32 %r2, %ntid.x; mov.u32 %r3, %tid.x;\n"
    "  mad.lo.u32 %r4, %r1, %r2, %r3;\n"
    "  ld.param.u32 %r5, [count]; setp.ge.u32 %p, %r4, %r5; @%p bra done;\n"
    "  mul.wide.u32 %d1, %r4, 4;\n"
    "  ld.param.u64 %d2, [a]; cvta.to.global.u64 %d2, %d2; add.u64 %d2, %d2, %d1;\n"
    "  ld.param.u64 %d3, [b]; cvta.to.global.u64 %d3, %d3; add.u64 %d3, %d3, %d1;\n"
    "  ld.param.u64 %d4, [sum]; cvta.to.global.u64 %d4, %d4; add.u64 %d4, %d4, %d1;\n"
    "  ld.global.u32 %r6, [%d2]; ld.global.u32 %r7, [%d3]; add.u32 %r6, %r6, %r7;\n"
    "  st.global.u32 [%d4], %r6;\n"
    "done: ret;\n}\n";

#define CALL(name, types, ...) do { \
    int (*function) types = (int(*) types)dlsym(cuda, #name); \
    int result = function ? function(__VA_ARGS__) : -1; \
    if (result) { printf("%s: error %d\n", #name, result); return 1; } \
} while (0)

int main(void) {
    enum { COUNT = 1 << 20, BLOCK = 256 };
    size_t size = COUNT * sizeof(unsigned);
    unsigned *here[3], count = COUNT;
    address there[3];
    int devices, device;
    char name[128];
    void *context, *module, *kernel;
    void *cuda = dlopen("libcuda.so.1", RTLD_NOW);
    if (!cuda) return printf("%s\n", dlerror()), 1;
    CALL(cuInit, (unsigned), 0);
    CALL(cuDeviceGetCount, (int *), &devices);
    CALL(cuDeviceGet, (int *, int), &device, 0);
    CALL(cuDeviceGetName, (char *, int, int), name, sizeof name, device);
    CALL(cuCtxCreate_v2, (void **, unsigned, int), &context, 0, device);
    CALL(cuModuleLoadData, (void **, const void *), &module, KERNEL);
    CALL(cuModuleGetFunction, (void **, void *, const char *), &kernel, module, "add");
    for (int i = 0; i < 3; i++) {
        if (!(here[i] = calloc(COUNT, sizeof(unsigned)))) return 1;
        CALL(cuMemAlloc_v2, (address *, size_t), &there[i], size);
    }
    for (unsigned i = 0; i < COUNT; i++) here[0][i] = i * 2654435761u, here[1][i] = i ^ 0x5a5a5a5a;
    for (int i = 0; i < 2; i++) CALL(cuMemcpyHtoD_v2, (address, const void *, size_t), there[i], here[i], size);
    void *arguments[] = {&there[0], &there[1], &there[2], &count};
    CALL(cuLaunchKernel,
         (void *, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, unsigned, void *, void **, void **),
         kernel, COUNT / BLOCK, 1, 1, BLOCK, 1, 1, 0, NULL, arguments, NULL);
    CALL(cuCtxSynchronize, (void));
    CALL(cuMemcpyDtoH_v2, (void *, address, size_t), here[2], there[2], size);
    for (unsigned i = 0; i < COUNT; i++)
        if (here[2][i] != here[0][i] + here[1][i]) return printf("sum %u is wrong\n", i), 1;
    printf("right: %d sums on %s, of %d visible\n", COUNT, name, devices);
    return 0;
}

/* The NVML helper: queries NVIDIA's management library (NVML), which a static executable cannot load, and prints the
 * results.
 *
 * rk starts it through the host's dynamic loader, with this program as standard input and a socket as standard output:
 *
 *     ask LIBRARY inventory          prints the devices, then exits
 *     ask LIBRARY samples            prints metric samples, then exits
 *     ask LIBRARY watch BUS...       prints a line for each event of these devices, until rk closes the socket
 *
 * Each output line has a key and a value. The last line is "end", or "failed CODE FUNCTION TEXT". `gpu` and `mig` start
 * a device, and the following lines describe it. gpu/src/nvml_output.rs parses the output.
 *
 * No C library header is used. stubs.c lists the available functions, so that the program runs with any glibc,
 * regardless of the build machine's version (docs/internals/adr/0024-nvidia-driver-helper.md). The declarations below
 * are NVML's ABI. */

typedef unsigned int u32;
typedef unsigned long long u64;
typedef void *device;

int snprintf(char *, unsigned long, const char *, ...);
long write(int, const void *, unsigned long);
long recv(int, void *, unsigned long, int);
unsigned long strlen(const char *);
int strcmp(const char *, const char *);
int fcntl(int, int, ...);
int getpid(void);
int prctl(int, ...);
int usleep(u32);
void (*signal(int, void (*)(int)))(int);
void _exit(int) __attribute__((noreturn));
void *dlopen(const char *, int);
void *dlsym(void *, const char *);
char *dlerror(void);

enum { NOT_FOUND = 6, TIMEOUT = 10, NO_FUNCTION = 13 };

struct pci { char legacy[16]; u32 domain, bus, device, id, subsystem; char text[32]; };
struct memory { u64 total, free, used; };
struct memory2 { u32 version; u64 total, reserved, free, used; };
struct utilization { u32 gpu, memory; };
struct attributes { u32 processors, copy, decoder, encoder, jpeg, ofa, gpu_slices, compute_slices; u64 megabytes; };
struct field { u32 id, scope; long long time, latency; u32 type; int result; union { double d; u64 u; u32 i; } value; };
struct event { device device; u64 type, data; u32 gpu_instance, compute_instance; };
struct process { u32 id; u64 memory; u32 gpu_instance, compute_instance; };
struct fabric { unsigned char cluster[16]; int status; u32 clique; unsigned char state; };
struct gpm_support { u32 version, yes; };
struct gpm_metric { u32 id; int result; double value; const char *names[3]; };
/* The array has its size from the first API version; the driver reads only `count` entries. */
struct gpm { u32 version, count; void *before, *after; struct gpm_metric metrics[98]; };

#define FUNCTIONS(F) \
    F(nvmlInit_v2, (void)) \
    F(nvmlSystemGetDriverVersion, (char *, u32)) \
    F(nvmlSystemGetCudaDriverVersion_v2, (int *)) \
    F(nvmlDeviceGetCount_v2, (u32 *)) \
    F(nvmlDeviceGetHandleByIndex_v2, (u32, device *)) \
    F(nvmlDeviceGetHandleByPciBusId_v2, (const char *, device *)) \
    F(nvmlDeviceGetPciInfo_v3, (device, struct pci *)) \
    F(nvmlDeviceGetUUID, (device, char *, u32)) \
    F(nvmlDeviceGetName, (device, char *, u32)) \
    F(nvmlDeviceGetMinorNumber, (device, u32 *)) \
    F(nvmlDeviceGetMemoryInfo, (device, struct memory *)) \
    F(nvmlDeviceGetMemoryInfo_v2, (device, struct memory2 *)) \
    F(nvmlDeviceGetCudaComputeCapability, (device, int *, int *)) \
    F(nvmlDeviceGetTopologyCommonAncestor, (device, device, u32 *)) \
    F(nvmlDeviceGetNvLinkState, (device, u32, u32 *)) \
    F(nvmlDeviceGetNvLinkRemotePciInfo_v2, (device, u32, struct pci *)) \
    F(nvmlDeviceGetRemappedRows, (device, u32 *, u32 *, u32 *, u32 *)) \
    F(nvmlDeviceGetTotalEccErrors, (device, u32, u32, u64 *)) \
    F(nvmlDeviceGetFieldValues, (device, int, struct field *)) \
    F(nvmlDeviceGetGpuFabricInfo, (device, struct fabric *)) \
    F(nvmlDeviceGetMigMode, (device, u32 *, u32 *)) \
    F(nvmlDeviceGetMaxMigDeviceCount, (device, u32 *)) \
    F(nvmlDeviceGetMigDeviceHandleByIndex, (device, u32, device *)) \
    F(nvmlDeviceGetGpuInstanceId, (device, u32 *)) \
    F(nvmlDeviceGetComputeInstanceId, (device, u32 *)) \
    F(nvmlDeviceGetAttributes_v2, (device, struct attributes *)) \
    F(nvmlDeviceGetUtilizationRates, (device, struct utilization *)) \
    F(nvmlDeviceGetPowerUsage, (device, u32 *)) \
    F(nvmlDeviceGetTemperature, (device, u32, u32 *)) \
    F(nvmlDeviceGetClockInfo, (device, u32, u32 *)) \
    F(nvmlDeviceGetTotalEnergyConsumption, (device, u64 *)) \
    F(nvmlDeviceGetEncoderUtilization, (device, u32 *, u32 *)) \
    F(nvmlDeviceGetDecoderUtilization, (device, u32 *, u32 *)) \
    F(nvmlDeviceGetPcieReplayCounter, (device, u32 *)) \
    F(nvmlGpmQueryDeviceSupport, (device, struct gpm_support *)) \
    F(nvmlGpmSampleAlloc, (void **)) \
    F(nvmlGpmSampleGet, (device, void *)) \
    F(nvmlGpmMigSampleGet, (device, u32, void *)) \
    F(nvmlGpmMetricsGet, (struct gpm *)) \
    F(nvmlDeviceGetComputeRunningProcesses_v3, (device, u32 *, struct process *)) \
    F(nvmlDeviceGetComputeRunningProcesses_v2, (device, u32 *, struct process *)) \
    F(nvmlDeviceGetGraphicsRunningProcesses_v3, (device, u32 *, struct process *)) \
    F(nvmlDeviceGetGraphicsRunningProcesses_v2, (device, u32 *, struct process *)) \
    F(nvmlEventSetCreate, (void **)) \
    F(nvmlDeviceGetSupportedEventTypes, (device, u64 *)) \
    F(nvmlDeviceRegisterEvents, (device, u64, void *)) \
    F(nvmlEventSetWait_v2, (void *, struct event *, u32)) \
    F(nvmlEventSetWait, (void *, struct event *, u32))

#define DECLARE(name, arguments) static int(*name) arguments;
FUNCTIONS(DECLARE)
static const char *(*nvmlErrorString)(int);

/* Replaces a function that an older library does not have. */
static int lacking(void) { return NO_FUNCTION; }

static void text(const char *line) {
    unsigned long left = strlen(line);
    while (left) {
        long done = write(1, line, left);
        if (done <= 0) _exit(1);
        line += done, left -= (unsigned long)done;
    }
}

#define say(...) do { char line[512]; snprintf(line, sizeof line, __VA_ARGS__); text(line); } while (0)

static void must(int result, const char *function) {
    if (!result) return;
    say("failed %d %s %s\n", result, function, nvmlErrorString ? nvmlErrorString(result) : "");
    _exit(1);
}

static void load(const char *path) {
    void *library = dlopen(path, 2 /* RTLD_NOW */);
    if (!library) {
        say("failed 12 dlopen %s\n", dlerror());
        _exit(1);
    }
#define LOAD(name, arguments) \
    if (!(name = (int(*) arguments)dlsym(library, #name))) name = (int(*) arguments)lacking;
    FUNCTIONS(LOAD)
    nvmlErrorString = (const char *(*)(int))dlsym(library, "nvmlErrorString");
}

static void name_and_id(device device) {
    char buffer[96];
    if (!nvmlDeviceGetUUID(device, buffer, sizeof buffer)) say("uuid %s\n", buffer);
    if (!nvmlDeviceGetName(device, buffer, sizeof buffer)) say("name %s\n", buffer);
}

/* Calls `about` for each MIG instance of a GPU. */
static void instances(device gpu, void (*about)(device, u32, device)) {
    u32 now = 0, later = 0, most = 0;
    if (nvmlDeviceGetMigMode(gpu, &now, &later) || !now || nvmlDeviceGetMaxMigDeviceCount(gpu, &most)) return;
    for (u32 index = 0; index < most; index++) {
        device mig;
        if (!nvmlDeviceGetMigDeviceHandleByIndex(gpu, index, &mig)) about(gpu, index, mig);
    }
}

static void instance(device gpu, u32 index, device mig) {
    struct attributes a;
    u32 id;
    (void)gpu;
    say("mig %u\n", index);
    name_and_id(mig);
    if (!nvmlDeviceGetGpuInstanceId(mig, &id)) say("gpu-instance %u\n", id);
    if (!nvmlDeviceGetComputeInstanceId(mig, &id)) say("compute-instance %u\n", id);
    if (!nvmlDeviceGetAttributes_v2(mig, &a))
        say("attributes %llu %u %u %u %u %u %u %u %u\n", a.megabytes, a.processors, a.gpu_slices, a.compute_slices,
            a.copy, a.decoder, a.encoder, a.jpeg, a.ofa);
}

static void neighbours(device gpu, u32 index) {
    for (u32 link = 0; link < 36; link++) {
        u32 active = 0;
        struct pci far;
        if (nvmlDeviceGetNvLinkState(gpu, link, &active) || !active) continue;
        if (!nvmlDeviceGetNvLinkRemotePciInfo_v2(gpu, link, &far)) say("nvlink %s\n", far.text);
    }
    for (u32 other = 0; other < index; other++) {
        device far;
        u32 way;
        if (!nvmlDeviceGetHandleByIndex_v2(other, &far) && !nvmlDeviceGetTopologyCommonAncestor(gpu, far, &way))
            say("pcie-distance %u %u\n", other, way);
    }
}

static void state(device gpu) {
    u32 corrected, uncorrected, pending, failed;
    u64 errors;
    struct field recovery = {.id = 230 /* NVML_FI_DEV_GET_GPU_RECOVERY_ACTION */};
    if (!nvmlDeviceGetRemappedRows(gpu, &corrected, &uncorrected, &pending, &failed))
        say("remapped %u %u %u %u\n", corrected, uncorrected, pending, failed);
    if (!nvmlDeviceGetTotalEccErrors(gpu, 1 /* uncorrected */, 0 /* since the last reset */, &errors))
        say("ecc %llu\n", errors);
    if (!nvmlDeviceGetFieldValues(gpu, 1, &recovery) && !recovery.result) say("recovery %u\n", recovery.value.i);
}

/* Prints the multi-node NVLink fabric that the device belongs to. */
static void network(device gpu) {
    struct fabric fabric = {.state = 0};
    char id[33];
    if (nvmlDeviceGetGpuFabricInfo(gpu, &fabric) || fabric.status || fabric.state != 3 /* completed */) return;
    for (u32 i = 0; i < 16; i++) snprintf(id + 2 * i, 3, "%02x", fabric.cluster[i]);
    say("fabric %s %u\n", id, fabric.clique);
}

static void inventory(u32 index, device gpu) {
    struct pci pci;
    struct memory memory;
    u32 minor, divided, later;
    int major, lesser;
    if (!nvmlDeviceGetPciInfo_v3(gpu, &pci)) say("bus %s\n", pci.text);
    if (!nvmlDeviceGetMinorNumber(gpu, &minor)) say("minor %u\n", minor);
    if (!nvmlDeviceGetMemoryInfo(gpu, &memory)) say("memory %llu\n", memory.total);
    if (!nvmlDeviceGetCudaComputeCapability(gpu, &major, &lesser)) say("compute %d %d\n", major, lesser);
    state(gpu);
    neighbours(gpu, index);
    network(gpu);
    if (!nvmlDeviceGetMigMode(gpu, &divided, &later)) say("mig-mode %u\n", divided);
    instances(gpu, instance);
}

/* Prints the processes that use the device. `before` is the function's name in older libraries. Memory is -1 if NVML
 * does not report it. */
static void processes(device gpu, int (*now)(device, u32 *, struct process *),
                      int (*before)(device, u32 *, struct process *)) {
    static struct process all[256];
    u32 count = 256;
    int result = now(gpu, &count, all);
    if (result == NO_FUNCTION) count = 256, result = before(gpu, &count, all);
    for (u32 i = 0; !result && i < count; i++)
        say("process %u %lld %d\n", all[i].id, (long long)all[i].memory, (int)all[i].gpu_instance);
}

/* GPU performance metrics (GPM, Hopper and later) are computed from two samples of the counters. The first sample of
 * every device is taken before any other query. */
enum { WHOLE = ~0u };
static struct { device gpu; u32 instance; void *counters; } looks[128];
static u32 looked;

static int look(device gpu, u32 instance, void **counters) {
    if (nvmlGpmSampleAlloc(counters)) return 1;
    return instance == WHOLE ? nvmlGpmSampleGet(gpu, *counters) : nvmlGpmMigSampleGet(gpu, instance, *counters);
}

static void first_look(device gpu, u32 instance) {
    struct gpm_support support = {.version = 1};
    if (looked == sizeof looks / sizeof *looks || nvmlGpmQueryDeviceSupport(gpu, &support) || !support.yes) return;
    if (look(gpu, instance, &looks[looked].counters)) return;
    looks[looked].gpu = gpu;
    looks[looked++].instance = instance;
}

static void first_look_at_instance(device gpu, u32 index, device mig) {
    u32 id;
    (void)index;
    if (!nvmlDeviceGetGpuInstanceId(mig, &id)) first_look(gpu, id);
}

static void first_looks(void) {
    u32 count;
    if (nvmlDeviceGetCount_v2(&count)) return;
    for (u32 index = 0; index < count; index++) {
        device gpu;
        if (nvmlDeviceGetHandleByIndex_v2(index, &gpu)) continue;
        first_look(gpu, WHOLE);
        instances(gpu, first_look_at_instance);
    }
    /* The counters are updated ten times a second. */
    if (looked) usleep(120000);
}

static void second_look(device gpu, u32 instance) {
    static const struct { u32 id; const char *name; } parts[] = {
        {1, "engine"}, {5, "tensor"}, {10, "dram"}, {20, "pcie-out"}, {21, "pcie-in"}};
    enum { PARTS = sizeof parts / sizeof *parts };
    static struct gpm gpm;
    u32 n = 0;
    while (n < looked && (looks[n].gpu != gpu || looks[n].instance != instance)) n++;
    if (n == looked) return;
    gpm.version = 1, gpm.count = PARTS, gpm.before = looks[n].counters;
    for (u32 i = 0; i < PARTS; i++) gpm.metrics[i].id = parts[i].id;
    if (look(gpu, instance, &gpm.after) || nvmlGpmMetricsGet(&gpm)) return;
    for (u32 i = 0; i < PARTS; i++)
        if (!gpm.metrics[i].result) say("metric %s %f\n", parts[i].name, gpm.metrics[i].value);
}

/* Prints the memory usage of a GPU or MIG instance. */
static void memory(device any) {
    struct memory2 memory = {.version = sizeof memory | 2 << 24};
    struct memory old;
    if (!nvmlDeviceGetMemoryInfo_v2(any, &memory))
        say("used %llu %llu\nmetric reserved %llu\n", memory.used, memory.free, memory.reserved);
    else if (!nvmlDeviceGetMemoryInfo(any, &old)) say("used %llu %llu\n", old.used, old.free);
}

static void samples_of_instance(device gpu, u32 index, device mig) {
    u32 id;
    say("mig %u\n", index);
    name_and_id(mig);
    memory(mig);
    if (nvmlDeviceGetGpuInstanceId(mig, &id)) return;
    say("gpu-instance %u\n", id);
    second_look(gpu, id);
}

static void samples(u32 index, device gpu) {
    struct pci pci;
    struct utilization busy;
    struct field heat = {.id = 82 /* NVML_FI_DEV_MEMORY_TEMP */};
    u32 value, more, pending, failed;
    u64 energy;
    (void)index;
    if (!nvmlDeviceGetPciInfo_v3(gpu, &pci)) say("bus %s\n", pci.text);
    if (!nvmlDeviceGetUtilizationRates(gpu, &busy)) say("busy %u %u\n", busy.gpu, busy.memory);
    memory(gpu);
    if (!nvmlDeviceGetPowerUsage(gpu, &value)) say("milliwatts %u\n", value);
    if (!nvmlDeviceGetTemperature(gpu, 0, &value)) say("celsius %u\n", value);
    if (!nvmlDeviceGetClockInfo(gpu, 1, &value)) say("sm-clock %u\n", value);
    if (!nvmlDeviceGetClockInfo(gpu, 2, &value)) say("memory-clock %u\n", value);
    if (!nvmlDeviceGetTotalEnergyConsumption(gpu, &energy)) say("millijoules %llu\n", energy);
    if (!nvmlDeviceGetFieldValues(gpu, 1, &heat) && !heat.result) say("metric memory-celsius %u\n", heat.value.i);
    if (!nvmlDeviceGetEncoderUtilization(gpu, &value, &more)) say("metric encoder %u\n", value);
    if (!nvmlDeviceGetDecoderUtilization(gpu, &value, &more)) say("metric decoder %u\n", value);
    if (!nvmlDeviceGetPcieReplayCounter(gpu, &value)) say("metric pcie-replays %u\n", value);
    if (!nvmlDeviceGetRemappedRows(gpu, &value, &more, &pending, &failed))
        say("metric corrected %u\nmetric uncorrected %u\nmetric unmapped %u\n", value, more, failed);
    second_look(gpu, WHOLE);
    processes(gpu, nvmlDeviceGetComputeRunningProcesses_v3, nvmlDeviceGetComputeRunningProcesses_v2);
    processes(gpu, nvmlDeviceGetGraphicsRunningProcesses_v3, nvmlDeviceGetGraphicsRunningProcesses_v2);
    instances(gpu, samples_of_instance);
}

static void each(void (*about)(u32, device)) {
    u32 count;
    char version[80];
    int cuda;
    if (!nvmlSystemGetDriverVersion(version, sizeof version)) say("driver %s\n", version);
    if (!nvmlSystemGetCudaDriverVersion_v2(&cuda)) say("cuda %d\n", cuda);
    must(nvmlDeviceGetCount_v2(&count), "nvmlDeviceGetCount");
    for (u32 index = 0; index < count; index++) {
        device gpu;
        int result = nvmlDeviceGetHandleByIndex_v2(index, &gpu);
        say("gpu %u\n", index);
        if (result) {
            say("lost %d\n", result);
            continue;
        }
        name_and_id(gpu);
        about(index, gpu);
    }
    text("end\n");
}

/* Exits if rk has closed its end of the socket or has died. */
static void hung_up(int signal) {
    char byte;
    (void)signal;
    if (recv(1, &byte, 1, 0x42 /* MSG_PEEK | MSG_DONTWAIT */) == 0) _exit(0);
}

static void watch(char **buses) {
    /* Uncorrectable memory error, XID, MIG configuration, GPU unavailable, recovery action. */
    const u64 wanted = 0x2 | 0x8 | 0x100 | 0x4000 | 0x8000;
    void *set;
    signal(29 /* SIGIO */, hung_up);
    fcntl(1, 8 /* F_SETOWN */, getpid());
    fcntl(1, 4 /* F_SETFL */, 0x2000 /* O_ASYNC */);
    hung_up(0);
    must(nvmlEventSetCreate(&set), "nvmlEventSetCreate");
    for (; *buses; buses++) {
        device gpu;
        u64 types;
        int result = nvmlDeviceGetHandleByPciBusId_v2(*buses, &gpu);
        if (!result) result = nvmlDeviceGetSupportedEventTypes(gpu, &types);
        if (!result) result = nvmlDeviceRegisterEvents(gpu, types & wanted, set);
        if (result) say("unwatched %s %d\n", *buses, result);
    }
    text("end\n");
    for (;;) {
        struct event event = {.gpu_instance = ~0u, .compute_instance = ~0u};
        struct pci pci = {.text = "?"};
        /* Half an hour: as long as fits an int in microseconds. */
        int result = nvmlEventSetWait_v2(set, &event, 2000000);
        if (result == NO_FUNCTION) result = nvmlEventSetWait(set, &event, 2000000);
        if (result == TIMEOUT) continue;
        must(result, "nvmlEventSetWait");
        nvmlDeviceGetPciInfo_v3(event.device, &pci);
        say("event %llu %llu %d %d %s\n", event.type, event.data, (int)event.gpu_instance, (int)event.compute_instance,
            pci.text);
    }
}

int main(int count, char **arguments) {
    if (count < 3) return 2;
    prctl(38 /* PR_SET_NO_NEW_PRIVS */, 1L, 0L, 0L, 0L);
    load(arguments[1]);
    must(nvmlInit_v2(), "nvmlInit");
    if (!strcmp(arguments[2], "watch")) watch(arguments + 3);
    int is_for_samples = !strcmp(arguments[2], "samples");
    if (is_for_samples) first_looks();
    each(is_for_samples ? samples : inventory);
    /* Skip nvmlShutdown: exiting releases all resources, and the call could hang on a faulty device. */
    _exit(0);
}

/* Replaces the C library's start file, which would require the build machine's glibc version. */
#if defined(__x86_64__)
__asm__(".globl _start\n"
        "_start: xor %ebp, %ebp\n"
        "mov %rdx, %r9\n"
        "pop %rsi\n"
        "mov %rsp, %rdx\n"
        "and $-16, %rsp\n"
        "push %rax\n"
        "push %rsp\n"
        "xor %r8d, %r8d\n"
        "xor %ecx, %ecx\n"
        "lea main(%rip), %rdi\n"
        "call *__libc_start_main@GOTPCREL(%rip)\n"
        "hlt\n");
#elif defined(__aarch64__)
__asm__(".globl _start\n"
        "_start: mov x29, #0\n"
        "mov x30, #0\n"
        "mov x5, x0\n"
        "ldr x1, [sp]\n"
        "add x2, sp, #8\n"
        "mov x6, sp\n"
        "adrp x0, main\n"
        "add x0, x0, :lo12:main\n"
        "mov x3, #0\n"
        "mov x4, #0\n"
        "bl __libc_start_main\n"
        "brk #1000\n");
#else
#error "NVIDIA has drivers for x86-64 and 64-bit Arm"
#endif

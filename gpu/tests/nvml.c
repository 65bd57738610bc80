/* A mock of NVIDIA's management library, with the same entry points. The file `script` in the same directory describes
 * the devices, and is read again on each call. Each line has a key and a value:
 *
 *     gpus 4              the number of GPUs
 *     init 18             nvmlInit fails with this code
 *     count hang          the driver hangs
 *     gpu1.lost 15        getting the device's handle fails with this code
 *     gpu1.recovery 1     the recovery action that the driver reports
 *     gpu0.links 3 3      NVLinks, by remote GPU
 *     gpu0.mig 1g.5gb …   the MIG instances
 *     gpu0.processes 7 8  the processes that use the GPU
 *     gpu0.ecc 2          uncorrectable memory errors
 *     gpu0.remapping-failed 1    row remapping has failed
 *     gpu0.clique 3       the clique ID in a multi-node NVLink fabric
 *     gpu0.name NAME      the product name
 *     gpu0.memory 3       the memory calls fail with this code; likewise gpu0.pci, gpu0.utilization and gpu0.events
 *     gpm yes             the GPUs support performance metrics (GPM)
 *     crash nvmlInit_v2   this call terminates the process
 *     hang nvmlInit_v2    this call does not return
 *
 * Events are read from the pipe `events`: type, data, GPU, GPU instance. Type 0 kills the process. With OLD defined,
 * this mocks a library from before 2020. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

typedef unsigned int u32;
typedef unsigned long long u64;
typedef void *device;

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
struct gpm { u32 version, count; void *before, *after; struct gpm_metric metrics[]; };

static const char *beside(const char *name) {
    static char path[4096];
    Dl_info here;
    dladdr((void *)beside, &here);
    snprintf(path, sizeof path, "%.*s%s", (int)(strrchr(here.dli_fname, '/') + 1 - here.dli_fname), here.dli_fname, name);
    return path;
}

/* The value of a key, or null. */
static const char *get(const char *key) {
    static char line[256];
    FILE *script = fopen(beside("script"), "r");
    size_t length = strlen(key);
    const char *found = 0;
    while (script && !found && fgets(line, sizeof line, script)) {
        line[strcspn(line, "\n")] = 0;
        if (!strncmp(line, key, length) && line[length] == ' ') found = line + length + 1;
    }
    if (script) fclose(script);
    return found;
}

/* Crashes or hangs if the script requests it for this function. */
static void called(const char *function) {
    const char *dies = get("crash");
    if (dies && !strcmp(dies, function)) kill(getpid(), SIGKILL);
    const char *hangs = get("hang");
    while (hangs && !strcmp(hangs, function)) pause();
}

static const char *of(u32 gpu, const char *what) {
    char key[64];
    snprintf(key, sizeof key, "gpu%u.%s", gpu, what);
    return get(key);
}

static u32 number(const char *value, u32 otherwise) { return value ? (u32)atoi(value) : otherwise; }

/* A handle is the GPU's number plus one, and 256 for each instance. */
static u32 gpu_of(device handle) { return ((u32)(unsigned long)handle & 255) - 1; }
static u32 instance_of(device handle) { return (u32)(unsigned long)handle >> 8; }

/* The n-th word, from 0. */
static int word(const char *text, u32 n, char *out) {
    while (text && *text) {
        size_t length = strcspn(text, " ");
        if (!n--) return snprintf(out, 64, "%.*s", (int)length, text), 1;
        text += length + strspn(text + length, " ");
    }
    return 0;
}

int nvmlInit_v2(void) { called(__func__);
    /* Stays open until the process exits, as in the real library. */
    open(beside("../../dev/nvidiactl"), O_RDWR);
    return (int)number(get("init"), 0);
}
const char *nvmlErrorString(int code) { return code == 18 ? "Driver/library version mismatch" : "An error"; }

int nvmlSystemGetDriverVersion(char *version, u32 length) { called(__func__); return snprintf(version, length, "570.124.06"), 0; }
int nvmlSystemGetCudaDriverVersion_v2(int *version) { called(__func__); return *version = 12080, 0; }

int nvmlDeviceGetCount_v2(u32 *count) { called(__func__);
    const char *hang = get("count");
    while (hang) pause();
    return *count = number(get("gpus"), 0), 0;
}

int nvmlDeviceGetHandleByIndex_v2(u32 index, device *handle) { called(__func__);
    *handle = (device)(unsigned long)(index + 1);
    return (int)number(of(index, "lost"), 0);
}

int nvmlDeviceGetPciInfo_v3(device handle, struct pci *pci) { called(__func__);
    *pci = (struct pci){.bus = 7 + gpu_of(handle)};
    snprintf(pci->text, sizeof pci->text, "00000000:%02X:00.0", pci->bus);
    return (int)number(of(gpu_of(handle), "pci"), 0);
}

int nvmlDeviceGetHandleByPciBusId_v2(const char *bus, device *handle) { called(__func__);
    return nvmlDeviceGetHandleByIndex_v2((u32)strtoul(bus + 9, 0, 16) - 7, handle);
}

int nvmlDeviceGetUUID(device handle, char *uuid, u32 length) { called(__func__);
    if (instance_of(handle)) snprintf(uuid, length, "MIG-%u-%u", gpu_of(handle), instance_of(handle) - 1);
    else snprintf(uuid, length, "GPU-%u", gpu_of(handle));
    return 0;
}

int nvmlDeviceGetName(device handle, char *name, u32 length) { called(__func__);
    char profile[64];
    if (instance_of(handle) && word(of(gpu_of(handle), "mig"), instance_of(handle) - 1, profile))
        snprintf(name, length, "NVIDIA A100-SXM4-40GB MIG %s", profile);
    else snprintf(name, length, "%s", of(gpu_of(handle), "name") ?: "NVIDIA A100-SXM4-40GB");
    return 0;
}

int nvmlDeviceGetMinorNumber(device handle, u32 *minor) { called(__func__); return *minor = gpu_of(handle), 0; }
int nvmlDeviceGetCudaComputeCapability(device handle, int *major, int *minor) { called(__func__); return (void)handle, *major = 8, *minor = 0, 0; }

int nvmlDeviceGetMemoryInfo(device handle, struct memory *memory) { called(__func__);
    *memory = (struct memory){.total = 40ull << 30, .free = 30ull << 30, .used = 10ull << 30};
    return (int)number(of(gpu_of(handle), "memory"), 0);
}

int nvmlDeviceGetTopologyCommonAncestor(device one, device other, u32 *way) { called(__func__);
    return *way = gpu_of(one) / 2 == gpu_of(other) / 2 ? 10 : 50, 0;
}

int nvmlDeviceGetNvLinkState(device handle, u32 link, u32 *active) { called(__func__);
    char far[64];
    return *active = (u32)word(of(gpu_of(handle), "links"), link, far), 0;
}

int nvmlDeviceGetNvLinkRemotePciInfo_v2(device handle, u32 link, struct pci *pci) { called(__func__);
    char far[64];
    if (!word(of(gpu_of(handle), "links"), link, far)) return 2;
    return nvmlDeviceGetPciInfo_v3((device)(unsigned long)(atoi(far) + 1), pci);
}

int nvmlDeviceGetUtilizationRates(device handle, struct utilization *busy) { called(__func__);
    return *busy = (struct utilization){.gpu = 90 + gpu_of(handle), .memory = 40}, (int)number(of(gpu_of(handle), "utilization"), 0);
}

int nvmlDeviceGetPowerUsage(device handle, u32 *milliwatts) { called(__func__); return (void)handle, *milliwatts = 250500, 0; }
int nvmlDeviceGetTemperature(device handle, u32 sensor, u32 *celsius) { called(__func__); return (void)handle, *celsius = 61 + sensor, 0; }
int nvmlDeviceGetClockInfo(device handle, u32 clock, u32 *mhz) { called(__func__); return (void)handle, *mhz = clock == 1 ? 1410 : 1215, 0; }
int nvmlDeviceGetTotalEnergyConsumption(device handle, u64 *mj) { called(__func__); return (void)handle, *mj = 5000000000ull, 0; }

int nvmlDeviceGetTotalEccErrors(device handle, u32 kind, u32 since, u64 *count) { called(__func__);
    return *count = number(of(gpu_of(handle), "ecc"), 0), kind == 1 && since == 0 ? 0 : 2;
}
int nvmlDeviceGetEncoderUtilization(device handle, u32 *busy, u32 *period) { called(__func__); return (void)handle, *busy = 7, *period = 1, 0; }
int nvmlDeviceGetDecoderUtilization(device handle, u32 *busy, u32 *period) { called(__func__); return (void)handle, *busy = 8, *period = 1, 0; }
int nvmlDeviceGetPcieReplayCounter(device handle, u32 *count) { called(__func__); return (void)handle, *count = 3, 0; }

int nvmlEventSetCreate(void **set) { called(__func__); return *set = "set", 0; }
int nvmlDeviceGetSupportedEventTypes(device handle, u64 *types) { called(__func__); return *types = 0x1ff, (int)number(of(gpu_of(handle), "events"), 0); }
int nvmlDeviceRegisterEvents(device handle, u64 types, void *set) { called(__func__); return (void)handle, (void)set, types & ~0x1ffull ? 2 : 0; }

/* An old library has no MIG support: it writes only the first three members. */
static int next(struct event *event, int old) {
    static int pipe = -1;
    char line[64] = "";
    if (pipe < 0) pipe = open(beside("events"), O_RDONLY);
    for (size_t length = 0; length < sizeof line - 1; length++) {
        long got = read(pipe, line + length, 1);
        if (got <= 0) {
            /* Interrupted, or the writer has gone. */
            if (!got) close(pipe), pipe = -1;
            return 10;
        }
        if (line[length] == '\n') break;
    }
    int gpu = 0, instance = -1;
    sscanf(line, "%llu %llu %d %d", &event->type, &event->data, &gpu, &instance);
    if (!event->type) _exit(3);
    event->device = (device)(unsigned long)(gpu + 1);
    if (!old) event->gpu_instance = (u32)instance, event->compute_instance = ~0u;
    return 0;
}

int nvmlEventSetWait(void *set, struct event *event, u32 timeout) { called(__func__); return (void)set, (void)timeout, next(event, 1); }

#ifndef OLD
int nvmlDeviceGetComputeRunningProcesses_v2(device handle, u32 *count, struct process *all) {
    called(__func__);
    char id[64];
    u32 capacity = *count, found = 0;
    for (; word(of(gpu_of(handle), "processes"), found, id); found++)
        if (found < capacity) all[found] = (struct process){(u32)atoi(id), (found + 1ull) << 30, ~0u, ~0u};
    return *count = found, found > capacity ? 7 : 0;
}

int nvmlEventSetWait_v2(void *set, struct event *event, u32 timeout) { called(__func__); return (void)set, (void)timeout, next(event, 0); }

int nvmlDeviceGetMemoryInfo_v2(device handle, struct memory2 *memory) { called(__func__);
    if (of(gpu_of(handle), "memory")) return (int)number(of(gpu_of(handle), "memory"), 0);
    if (memory->version != (sizeof *memory | 2 << 24)) return 25;
    memory->total = 40ull << 30, memory->reserved = 1ull << 30, memory->free = 30ull << 30, memory->used = 9ull << 30;
    return 0;
}

int nvmlDeviceGetRemappedRows(device handle, u32 *corrected, u32 *uncorrected, u32 *pending, u32 *failed) { called(__func__);
    *corrected = *uncorrected = *pending = 0;
    return *failed = number(of(gpu_of(handle), "remapping-failed"), 0), 0;
}

int nvmlDeviceGetFieldValues(device handle, int count, struct field *fields) { called(__func__);
    for (int i = 0; i < count; i++) {
        fields[i].result = fields[i].id == 230 || fields[i].id == 82 ? 0 : 3;
        fields[i].type = 1;
        fields[i].value.i = fields[i].id == 82 ? 70 : number(of(gpu_of(handle), "recovery"), 0);
    }
    return 0;
}

int nvmlDeviceGetGpuFabricInfo(device handle, struct fabric *fabric) { called(__func__);
    const char *clique = of(gpu_of(handle), "clique");
    *fabric = (struct fabric){.clique = number(clique, 0), .state = clique ? 3 : 0};
    memset(fabric->cluster, clique ? 0x7b : 0, sizeof fabric->cluster);
    return 0;
}

int nvmlGpmQueryDeviceSupport(device handle, struct gpm_support *support) { called(__func__);
    if (support->version != 1) return 25;
    return (void)handle, support->yes = !!get("gpm"), 0;
}

/* A counter sample is just its timestamp and its MIG instance. */
struct counters { struct timespec at; u32 instance; };
int nvmlGpmSampleAlloc(void **counters) { called(__func__); return *counters = calloc(1, sizeof(struct counters)), 0; }
int nvmlGpmSampleFree(void *counters) { called(__func__); return free(counters), 0; }
int nvmlGpmMigSampleGet(device handle, u32 instance, void *counters) { called(__func__);
    ((struct counters *)counters)->instance = instance;
    return (void)handle, clock_gettime(CLOCK_MONOTONIC, &((struct counters *)counters)->at);
}
int nvmlGpmSampleGet(device handle, void *counters) { called(__func__); return nvmlGpmMigSampleGet(handle, 0, counters); }

int nvmlGpmMetricsGet(struct gpm *gpm) { called(__func__);
    struct counters *before = gpm->before, *after = gpm->after;
    long long passed = (after->at.tv_sec - before->at.tv_sec) * 1000000000ll + after->at.tv_nsec - before->at.tv_nsec;
    if (gpm->version != 1 || passed < 100000000ll) return 2;
    /* There are no PCIe metrics for individual MIG instances. */
    for (u32 i = 0; i < gpm->count; i++) {
        gpm->metrics[i].result = gpm->metrics[i].id >= 20 && after->instance ? 3 : 0;
        gpm->metrics[i].value = gpm->metrics[i].id + 0.5 + after->instance;
    }
    return 0;
}

int nvmlDeviceGetMigMode(device handle, u32 *now, u32 *later) { called(__func__); return *now = *later = !!of(gpu_of(handle), "mig"), 0; }
int nvmlDeviceGetMaxMigDeviceCount(device handle, u32 *count) { called(__func__); return (void)handle, *count = 7, 0; }

int nvmlDeviceGetMigDeviceHandleByIndex(device handle, u32 index, device *instance) { called(__func__);
    char profile[64];
    *instance = (device)(unsigned long)((index + 1) << 8 | (gpu_of(handle) + 1));
    return word(of(gpu_of(handle), "mig"), index, profile) ? 0 : 6;
}

int nvmlDeviceGetGpuInstanceId(device handle, u32 *id) { called(__func__); return *id = instance_of(handle), 0; }
int nvmlDeviceGetComputeInstanceId(device handle, u32 *id) { called(__func__); return (void)handle, *id = 0, 0; }

int nvmlDeviceGetAttributes_v2(device handle, struct attributes *attributes) { called(__func__);
    (void)handle;
    *attributes = (struct attributes){.processors = 14, .copy = 1, .gpu_slices = 1, .compute_slices = 1, .megabytes = 4864};
    return 0;
}
#endif

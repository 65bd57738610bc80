/* A mock of the libcuda of a Jetson Xavier, with the calls that list its GPU. */

#include <stdio.h>
#include <string.h>

int cuInit(unsigned flags) { return (int)flags; }
int cuDriverGetVersion(int *version) { return *version = 11040, 0; }
int cuDeviceGetCount(int *count) { return *count = 1, 0; }
int cuDeviceGet(int *device, int index) { return *device = index, 0; }
int cuDeviceGetName(char *name, int length, int device) { return snprintf(name, (size_t)length, "Xavier"), device; }
int cuDeviceGetUuid(unsigned char *uuid, int device) { return memset(uuid, 0xab, 16), device; }
int cuDeviceTotalMem_v2(size_t *bytes, int device) { return *bytes = (size_t)8 << 30, device; }

/* 18 is CU_DEVICE_ATTRIBUTE_INTEGRATED. 75 and 76 are the compute capability. */
int cuDeviceGetAttribute(int *value, int attribute, int device) {
    return *value = attribute == 18 ? 1 : attribute == 75 ? 7 : attribute == 76 ? 2 : 0, device;
}

/* Runs a loop in an OpenMP `target` region and compares the result with the same loop on the host.
 *
 * Without a usable GPU, OpenMP silently runs the region on the host, so the program reports where the region ran. The
 * exit status is 0 if the result is correct. With the argument --require-device, a fallback to the host is an error. */
#include <omp.h>
#include <stdio.h>
#include <string.h>

enum { COUNT = 1 << 20 };
static unsigned input[COUNT], output[COUNT];

/* Integer arithmetic gives exactly the same result on the GPU and on the CPU. */
#pragma omp declare target
static unsigned mix(unsigned value) {
    for (unsigned round = 0; round < 16; round++) value = (value ^ value >> 15) * 2246822519u + round;
    return value;
}
#pragma omp end declare target

int main(int argc, char **argv) {
    int require_device = argc == 2 && !strcmp(argv[1], "--require-device");
    if (argc > 1 && !require_device) {
        fprintf(stderr, "usage: %s [--require-device]\n", argv[0]);
        return 2;
    }
    for (unsigned i = 0; i < COUNT; i++) input[i] = i;

    int on_host = 0;
#pragma omp target teams distribute parallel for map(to : input) map(from : output) map(tofrom : on_host)
    for (int i = 0; i < COUNT; i++) {
        output[i] = mix(input[i]);
        if (i == 0) on_host = omp_is_initial_device();
    }
    if (on_host)
        printf("ran on: host (fallback; OpenMP found %d devices)\n", omp_get_num_devices());
    else
        printf("ran on: device %d of %d\n", omp_get_default_device(), omp_get_num_devices());

    for (int i = 0; i < COUNT; i++) {
        if (output[i] != mix(input[i])) {
            printf("result: wrong (value %d is %u, but must be %u)\n", i, output[i], mix(input[i]));
            return 1;
        }
    }
    printf("result: correct (%d values)\n", COUNT);
    return require_device && on_host;
}

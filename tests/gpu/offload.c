/* Runs the same loop on the GPU, with OpenMP `target`, and on the CPU. */
#include <omp.h>
#include <stdio.h>

enum { COUNT = 1 << 20 };
static unsigned input[COUNT], there[COUNT], here[COUNT];

#pragma omp declare target
static unsigned mix(unsigned value) {
    for (int round = 0; round < 16; round++) value = (value ^ value >> 15) * 2246822519u + (unsigned)round;
    return value;
}
#pragma omp end declare target

int main(void) {
    int away = 0;
    unsigned long long sum_there = 0, sum_here = 0;
    for (unsigned i = 0; i < COUNT; i++) input[i] = i;
#pragma omp target map(from : away)
    away = !omp_is_initial_device();
    if (!away) return printf("nothing was offloaded: OpenMP sees %d devices\n", omp_get_num_devices()), 1;
#pragma omp target teams distribute parallel for map(to : input) map(from : there) map(tofrom : sum_there) reduction(+ : sum_there)
    for (int i = 0; i < COUNT; i++) {
        there[i] = mix(input[i]);
        sum_there += there[i];
    }
    for (int i = 0; i < COUNT; i++) {
        here[i] = mix(input[i]);
        sum_here += here[i];
    }
    for (int i = 0; i < COUNT; i++)
        if (there[i] != here[i]) return printf("result %d is wrong\n", i), 1;
    if (sum_there != sum_here) return puts("the sum is wrong"), 1;
    printf("right: %d results of the GPU are the processor's, sum %llu\n", COUNT, sum_here);
    return 0;
}

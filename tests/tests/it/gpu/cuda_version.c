/* Prints the CUDA version of the libcuda.so.1 that the dynamic loader finds. */
#include <dlfcn.h>
#include <stdio.h>

int main(void) {
    void *library = dlopen("libcuda.so.1", RTLD_NOW);
    int (*get_version)(int *) = library ? (int (*)(int *))dlsym(library, "cuDriverGetVersion") : NULL;
    int version;
    if (!get_version) return puts(dlerror()), 1;
    if (get_version(&version)) return 1;
    printf("%d\n", version);
    return 0;
}

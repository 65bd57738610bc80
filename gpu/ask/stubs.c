/* Empty stubs of the C library functions that `ask` may use. The build compiles them twice, as libc.so.6 and as
 * libdl.so.2, with the oldest glibc symbol version of the architecture. The linker takes symbol names and versions from
 * these stubs. */

#ifdef DL
void dlopen(void) {}
void dlsym(void) {}
void dlerror(void) {}
#else
void __libc_start_main(void) {}
void _exit(void) {}
void fcntl(void) {}
void getpid(void) {}
void memcpy(void) {}
void memset(void) {}
void prctl(void) {}
void recv(void) {}
void signal(void) {}
void snprintf(void) {}
void strcmp(void) {}
void strlen(void) {}
void usleep(void) {}
void write(void) {}
#endif

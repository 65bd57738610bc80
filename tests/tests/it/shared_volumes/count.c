/* Increments the number in a file 50 times, each time under a POSIX lock, and prints the last value. With a second
   argument, it takes the lock once, and holds it in a child process whose ID it prints. */
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

static int hold(int file) {
    int ready[2];
    char byte;
    if (pipe(ready)) return 1;

    pid_t child = fork();
    if (child) return close(ready[1]) || read(ready[0], &byte, 1) != 1 || printf("%d", child) < 0;

    if (lockf(file, F_TLOCK, 0) || setsid() < 0 || close(1) || close(2) || write(ready[1], "", 1) != 1) return 1;
    return pause();
}

int main(int argc, char **argv) {
    int file = open(argv[1], O_RDWR | O_CREAT, 0666);
    if (argc > 2) return hold(file);

    int number = 0;
    for (int round = 0; round < 50; round++) {
        if (lockf(file, F_LOCK, 0) || pread(file, &number, sizeof number, 0) < 0) return 1;
        number++;
        if (pwrite(file, &number, sizeof number, 0) < 0 || fsync(file) || lockf(file, F_ULOCK, 0)) return 1;
    }

    return printf("%d", number) < 0;
}

// Shifts the wall clock of a Redis by the seconds in the file `lead`. libfaketime clashes with Redis's allocator.

#include <fcntl.h>
#include <stdlib.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

int gettimeofday(struct timeval *time, void *zone) {
    char lead[32] = {0};
    int file = open("lead", O_RDONLY);
    if (read(file, lead, sizeof lead - 1) <= 0) {
        abort();
    }
    close(file);
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    time->tv_sec = now.tv_sec + atol(lead);
    time->tv_usec = now.tv_nsec / 1000;
    return 0;
}

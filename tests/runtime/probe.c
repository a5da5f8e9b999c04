/* Isolation tests run this program in containers. It attempts forbidden operations and reports the results.
 *
 *   probe calls CALL...   each CALL is [i]NUMBER[,ARGUMENT...], where `i` selects the 32-bit ABI; prints one line each:
 *                         OK, E<errno>, or S<signal> when the attempt was killed
 *   probe descriptors     lists open file descriptors other than the three standard streams
 *   probe keyring         prints the session keyring's serial number and description
 *   probe watch MARK      inspects all other processes until the file MARK exists, and reports what it could access
 *   probe trace MARK TEXT  attaches to each new process until the file MARK exists, and reports any leaks:
 *                          extra privileges, file descriptors, and TEXT in the runtime's memory
 *   probe steal MARK PID   attaches to each new process until the file MARK exists, and reports to the keeper on its behalf
 *                          that its process ID is now PID and that it has failed
 *   probe swap ONE OTHER  exchanges two paths repeatedly until it is killed
 */
#define _GNU_SOURCE
#include <ctype.h>
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { ARGUMENTS = 6, SESSION_KEYRING = -3, GET_KEYRING_ID = 0, DESCRIBE = 6, EXCHANGE = 2 };

#if defined(__x86_64__)
/* The 32-bit ABI has 32-bit registers and addresses, so only integers can be passed. */
static long syscall_32(long number, const long *a) {
    long result;
    __asm__ volatile("int $0x80"
                     : "=a"(result)
                     : "a"(number), "b"(a[0]), "c"(a[1]), "d"(a[2]), "S"(a[3]), "D"(a[4])
                     : "memory", "r8", "r9", "r10", "r11");
    return (int)result;
}
#else
static long syscall_32(long number, const long *a) {
    (void)number, (void)a;
    return -ENOSYS;
}
#endif

/* Runs in a child process, because some calls change or kill the caller. The exit code is errno. */
static void try_call(const char *text) {
    int compat = text[0] == 'i';
    long a[ARGUMENTS] = {0};
    char *rest;
    long number = strtol(text + compat, &rest, 0);
    for (int i = 0; i < ARGUMENTS && *rest == ','; i++)
        a[i] = (long)strtoul(rest + 1, &rest, 0);
    pid_t child = fork();
    if (child == 0) {
        long result;
        if (compat) {
            result = syscall_32(number, a);
        } else {
            result = syscall(number, a[0], a[1], a[2], a[3], a[4], a[5]);
            result = result == -1 ? -errno : result;
        }
        _exit(result < 0 && result > -4096 ? (int)-result : 0);
    }
    int status = 0;
    waitpid(child, &status, 0);
    if (WIFSIGNALED(status))
        printf("S%d\n", WTERMSIG(status));
    else if (WEXITSTATUS(status) == 0)
        printf("OK\n");
    else
        printf("E%d\n", WEXITSTATUS(status));
    fflush(stdout);
}

/* Reads a symlink's target. Returns false on failure. */
static int target(const char *link, char *text) {
    ssize_t length = readlink(link, text, PATH_MAX - 1);
    text[length > 0 ? length : 0] = '\0';
    return length > 0;
}

/* Opens a link before resolving it, because its target may change. Returns false for the container's own root, which has
 * the same path as any other root. */
static int resolve_link(const char *link, char *text) {
    struct stat here, there;
    char own[64];
    int held = open(link, O_PATH | O_CLOEXEC), shown = 0;
    if (held < 0)
        return 0;
    snprintf(own, sizeof own, "/proc/self/fd/%d", held);
    if (target(own, text) && fstat(held, &there) == 0 && stat("/", &here) == 0)
        shown = strcmp(text, "/") != 0 || here.st_dev != there.st_dev || here.st_ino != there.st_ino;
    close(held);
    return shown;
}

static void descriptors(const char *folder, const char *who, int first) {
    DIR *open_ones = opendir(folder);
    struct dirent *entry;
    while (open_ones && (entry = readdir(open_ones))) {
        char link[PATH_MAX], text[PATH_MAX];
        int number = atoi(entry->d_name);
        if (!isdigit((unsigned char)entry->d_name[0]) || number < first)
            continue;
        snprintf(link, sizeof link, "%s/%s", folder, entry->d_name);
        if (!(strcmp(who, "own") == 0 && number == dirfd(open_ones)) && resolve_link(link, text))
            printf("%s descriptor %d is %s\n", who, number, text);
    }
    if (open_ones)
        closedir(open_ones);
}

static void keyring(void) {
    char text[256] = "";
    long serial = syscall(SYS_keyctl, GET_KEYRING_ID, SESSION_KEYRING, 0);
    if (serial < 0 || syscall(SYS_keyctl, DESCRIBE, SESSION_KEYRING, text, sizeof text - 1) < 0)
        printf("none: %s\n", strerror(errno));
    else
        printf("%ld %s\n", serial, text);
}

/* Whether a file belongs to the runtime, that is, it is not in the container's file system. */
static int is_host_file(const char *path) {
    return strcmp(path, "/") == 0 || strncmp(path, "/memfd:", 7) == 0 || strstr(path, "berth") || strstr(path, "runc") || strstr(path, "(deleted)");
}

static void inspect(const char *id) {
    char path[PATH_MAX], text[PATH_MAX];
    snprintf(path, sizeof path, "/proc/%s/exe", id);
    int known = target(path, text);
    if (known && is_host_file(text)) {
        int written;
        printf("program %s\n", text);
        written = open(path, O_WRONLY | O_CLOEXEC);
        if (written >= 0) {
            printf("program %s can be written\n", text);
            close(written);
        }
        snprintf(path, sizeof path, "/proc/%s/fd", id);
        descriptors(path, text, 0);
        snprintf(path, sizeof path, "/proc/%s/cwd", id);
        if (resolve_link(path, text))
            printf("directory %s\n", text);
        snprintf(path, sizeof path, "/proc/%s/mem", id);
        written = open(path, O_RDWR | O_CLOEXEC);
        if (written >= 0)
            printf("memory of a process of the runtime\n");
        if (written >= 0)
            close(written);
    }
    /* A process that cannot be inspected may still be traceable. That is harmless once it belongs to the container. */
    if (!known) {
        int memory;
        snprintf(path, sizeof path, "/proc/%s/mem", id);
        memory = open(path, O_RDWR | O_CLOEXEC);
        snprintf(path, sizeof path, "/proc/%s/exe", id);
        if (memory >= 0 && (!target(path, text) || is_host_file(text)))
            printf("memory of an unknown process\n");
        if (memory >= 0)
            close(memory);
    }
}

enum { SETS = 5, BOUNDING = 3 };
static const char *const sets[SETS] = {"CapInh:", "CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"};

struct rights {
    unsigned long long set[SETS];
    int filter;
};

/* False when the process is gone. */
static int rights_of(const char *id, struct rights *rights) {
    char path[64], line[256];
    int known = 0;
    snprintf(path, sizeof path, "/proc/%s/status", id);
    FILE *status = fopen(path, "re");
    while (status && fgets(line, sizeof line, status)) {
        for (int i = 0; i < SETS; i++)
            if (strncmp(line, sets[i], strlen(sets[i])) == 0)
                rights->set[i] = strtoull(line + strlen(sets[i]), NULL, 16);
        if (sscanf(line, "Seccomp: %d", &rights->filter) == 1)
            known = 1;
    }
    if (status)
        fclose(status);
    return known;
}

/* Compares with the container's maximum privileges, because an individual user in it may have fewer. */
static void compare_rights(const char *id) {
    struct rights own, other;
    if (!rights_of("self", &own) || !rights_of(id, &other))
        return;
    for (int i = 0; i < SETS; i++)
        if (other.set[i] & ~own.set[BOUNDING])
            printf("rights %s %llx more\n", sets[i], other.set[i] & ~own.set[BOUNDING]);
    if (other.filter < own.filter)
        printf("no filter\n");
}

static void watch(const char *mark) {
    unsigned long rounds = 0;
    while (access(mark, F_OK) != 0) {
        DIR *processes = opendir("/proc");
        struct dirent *entry;
        while (processes && (entry = readdir(processes)))
            if (isdigit((unsigned char)entry->d_name[0]) && atoi(entry->d_name) != getpid() && atoi(entry->d_name) != 1)
            {
                inspect(entry->d_name);
                compare_rights(entry->d_name);
            }
        if (processes)
            closedir(processes);
        rounds++;
    }
    printf("rounds %lu\n", rounds);
}

static int memory_contains(const char *id, const char *needle) {
    static char memory[1 << 16];
    char path[64], line[512];
    int found = 0;
    snprintf(path, sizeof path, "/proc/%s/mem", id);
    int file = open(path, O_RDONLY | O_CLOEXEC);
    snprintf(path, sizeof path, "/proc/%s/maps", id);
    FILE *maps = fopen(path, "re");
    while (maps && fgets(line, sizeof line, maps)) {
        unsigned long at, end;
        char readable;
        if (sscanf(line, "%lx-%lx %c", &at, &end, &readable) != 3 || readable != 'r')
            continue;
        while (at < end) {
            ssize_t count = pread(file, memory, sizeof memory < end - at ? sizeof memory : end - at, (off_t)at);
            if (count <= 0)
                break;
            found |= memmem(memory, (size_t)count, needle, strlen(needle)) != NULL;
            /* A match may span two chunks. */
            at += (size_t)count == sizeof memory ? (size_t)count - strlen(needle) : (size_t)count;
        }
    }
    if (maps)
        fclose(maps);
    close(file);
    return found;
}

/* Inspects an attached process. Returns whether it still belonged to the runtime. */
static int hold(pid_t process, const char *needle) {
    char id[16], path[64], text[PATH_MAX];
    int status, of_the_runtime = 0;
    ptrace(PTRACE_INTERRUPT, process, 0, 0);
    if (waitpid(process, &status, __WALL) != process || !WIFSTOPPED(status))
        return 0;
    snprintf(id, sizeof id, "%d", process);
    compare_rights(id);
    snprintf(path, sizeof path, "/proc/%s/exe", id);
    if (target(path, text) && is_host_file(text)) {
        of_the_runtime = 1;
        snprintf(path, sizeof path, "/proc/%s/fd", id);
        descriptors(path, "its", 0);
        snprintf(path, sizeof path, "/proc/%s/cwd", id);
        if (resolve_link(path, text))
            printf("directory %s\n", text);
        if (memory_contains(id, needle))
            printf("the word\n");
    }
    ptrace(PTRACE_DETACH, process, 0, 0);
    return of_the_runtime;
}

/* Uses the runtime's status socket, which only its own processes have open. Returns whether that succeeded. */
static int steal(pid_t process, const char *number) {
    enum { REPORT = 3 };
    int kind = 0, status, sent = 0, pid = atoi(number), fault[2] = {0, EPERM};
    socklen_t size = sizeof kind;
    ptrace(PTRACE_INTERRUPT, process, 0, 0);
    if (waitpid(process, &status, __WALL) != process || !WIFSTOPPED(status))
        return 0;
    int held = (int)syscall(SYS_pidfd_open, process, 0);
    int report = (int)syscall(SYS_pidfd_getfd, held, REPORT, 0);
    if (report >= 0 && getsockopt(report, SOL_SOCKET, SO_TYPE, &kind, &size) == 0 && kind == SOCK_SEQPACKET)
        sent = send(report, &pid, sizeof pid, MSG_NOSIGNAL) == sizeof pid && send(report, fault, sizeof fault, MSG_NOSIGNAL) > 0;
    close(report);
    close(held);
    ptrace(PTRACE_DETACH, process, 0, 0);
    return sent;
}

static void trace(const char *mark, const char *needle, int (*act)(pid_t, const char *)) {
    int next = getpid() + 1, caught = 0, held = 0;
    while (access(mark, F_OK) != 0) {
        /* PIDs are allocated sequentially. */
        FILE *load = fopen("/proc/loadavg", "re");
        int last = 0;
        if (load && fscanf(load, "%*s %*s %*s %*s %d", &last) == 1 && last > next)
            next = last;
        if (load)
            fclose(load);
        for (int tries = 0; tries < 2000; tries++)
            if (ptrace(PTRACE_SEIZE, next, 0, 0) == 0) {
                caught += act(next++, needle);
                held++;
            }
        /* Only the tracer can reap a process that exits while it is traced. */
        while (waitpid(-1, NULL, WNOHANG | __WALL) > 0)
            ;
    }
    printf("caught %d of %d\n", caught, held);
}

/* Traces the first process with this name and never waits for it. */
static void keep(const char *name) {
    char path[64], text[64];
    for (;;)
        for (int number = 2; number < 1000; number++) {
            snprintf(path, sizeof path, "/proc/%d/comm", number);
            FILE *file = fopen(path, "re");
            if (!file)
                continue;
            int is_it = fscanf(file, "%63s", text) == 1 && strcmp(text, name) == 0;
            fclose(file);
            if (is_it && ptrace(PTRACE_SEIZE, number, 0, 0) == 0) {
                printf("kept\n");
                for (;;)
                    pause();
            }
        }
}

int main(int count, char **argv) {
    const char *what = count > 1 ? argv[1] : "";
    setvbuf(stdout, NULL, _IOLBF, 0);
    if (strcmp(what, "calls") == 0) {
        for (int i = 2; i < count; i++)
            try_call(argv[i]);
    } else if (strcmp(what, "descriptors") == 0) {
        descriptors("/proc/self/fd", "own", 3);
    } else if (strcmp(what, "keyring") == 0) {
        keyring();
    } else if (strcmp(what, "watch") == 0 && count == 3) {
        watch(argv[2]);
    } else if (strcmp(what, "trace") == 0 && count == 4) {
        trace(argv[2], argv[3], hold);
    } else if (strcmp(what, "steal") == 0 && count == 4) {
        trace(argv[2], argv[3], steal);
    } else if (strcmp(what, "keep") == 0 && count == 3) {
        keep(argv[2]);
    } else if (strcmp(what, "swap") == 0 && count == 4) {
        for (;;)
            syscall(SYS_renameat2, AT_FDCWD, argv[2], AT_FDCWD, argv[3], EXCHANGE);
    } else {
        fprintf(stderr, "usage: probe calls|descriptors|keyring|watch|trace|steal|keep|swap ...\n");
        return 2;
    }
    return 0;
}

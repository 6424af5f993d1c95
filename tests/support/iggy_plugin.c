/* A plug-in of Iggy's connectors runtime. It sends "1", "2" and "3", one a batch, and its state is
 * the last of them. Macros select a fault or another interface. */
#include <pthread.h>
#include <semaphore.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

#if defined(NATIVE)
uint32_t tidegate_source_abi_version(void) { return NATIVE; }
void tidegate_source_call(const char *request, size_t len, void (*reply)(const char *, size_t)) {
    if (NATIVE != 1) abort();
    reply("\xff garbage", 9);
}
#elif defined(OLD)
__attribute__((constructor)) static void must_not_be_loaded(void) { abort(); }
int iggy_source_handle(void) { return 0; }
#else
typedef int (*send_fn)(uint32_t, uint64_t, const uint8_t *, size_t);
static uint8_t last = '0';
static sem_t acked;

static void *poll_all(void *send) {
    for (uint64_t id = 1; last++ < '3'; id++) {
        uint8_t batch[] = {0, 1, 0, 0, 0, 0, 0, 1, last, 1, 1, last, 0};
#ifdef TRAILING
        ((send_fn)send)(1, id, batch, sizeof batch);
#endif
        if (((send_fn)send)(1, id, batch, sizeof batch - 1)) break;
        sem_wait(&acked);
    }
    return NULL;
}

int iggy_source_open(uint32_t id, const char *config, size_t len, const uint8_t *state) {
    if (state) last = state[0];
    return getenv("NOTIFY_SOCKET") ? -1 : sem_init(&acked, 0, 0);
}

int iggy_source_handle_v2(uint32_t id, send_fn send) {
    pthread_t thread;
    return pthread_create(&thread, NULL, poll_all, send);
}

int iggy_source_batch_result(uint32_t id, uint64_t batch, uint8_t result) {
    printf("result %d for %c\n", result, last);
    fflush(stdout);
    return sem_post(&acked);
}

int iggy_source_close(uint32_t id) { return 0; }
#endif

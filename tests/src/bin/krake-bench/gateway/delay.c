// delay DEVICE MILLISECONDS: returns each IPv4 packet of a TUN device after this time, with source
// and destination swapped. A connection to the device's peer thus reaches this network's own port,
// and is delayed in both directions. The swap does not change any checksum.
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <netinet/ip.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

// The queue holds more than the largest TCP window.
#define PACKETS 32768
#define MTU 1500

static struct packet {
    double due;
    ssize_t length;
    union {
        struct iphdr ip;
        char bytes[MTU];
    };
} queue[PACKETS];

static double milliseconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1e3 + now.tv_nsec / 1e6;
}

int main(int count, char **arguments) {
    if (count != 3) return 2;
    struct ifreq device = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    strncpy(device.ifr_name, arguments[1], IFNAMSIZ - 1);
    int tun = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (tun < 0 || ioctl(tun, TUNSETIFF, &device) < 0) return perror("/dev/net/tun"), 1;
    double delay = atof(arguments[2]);
    for (size_t first = 0, end = 0;;) {
        // While packets wait, one round each 0.2 ms costs less than a wake-up for each packet.
        if (first == end) poll(&(struct pollfd){.fd = tun, .events = POLLIN}, 1, -1);
        else usleep(200);
        while (end - first < PACKETS) {
            struct packet *packet = &queue[end % PACKETS];
            packet->length = read(tun, packet->bytes, MTU);
            if (packet->length <= 0) break;
            if (packet->ip.version != 4) continue;
            uint32_t source = packet->ip.saddr;
            packet->ip.saddr = packet->ip.daddr;
            packet->ip.daddr = source;
            packet->due = milliseconds() + delay;
            end++;
        }
        for (double now = milliseconds(); first < end && queue[first % PACKETS].due <= now;) {
            struct packet *packet = &queue[first++ % PACKETS];
            if (write(tun, packet->bytes, packet->length) < 0) return perror("write"), 1;
        }
    }
}

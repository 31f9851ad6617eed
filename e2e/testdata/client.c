// Resolves names through the C library, as most programs do.
#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>
#include <stdio.h>
#include <sys/socket.h>

int main(int argc, char **argv) {
	for (int i = 1; i < argc; i++) {
		struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *list, *a;
		int failed = getaddrinfo(argv[i], NULL, &hints, &list);
		if (failed) {
			printf("error %d\n", failed);
			continue;
		}
		for (a = list; a; a = a->ai_next) {
			char text[INET6_ADDRSTRLEN];
			void *addr = a->ai_family == AF_INET ? (void *)&((struct sockaddr_in *)a->ai_addr)->sin_addr
			                                     : (void *)&((struct sockaddr_in6 *)a->ai_addr)->sin6_addr;
			printf("%s ", inet_ntop(a->ai_family, addr, text, sizeof text));
		}
		printf("\n");
	}
}

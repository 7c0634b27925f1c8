/* The connection of a floor: plain TCP, or TLS 1.3 by OpenSSL with the daemons' cipher. */
#ifndef LINE_H
#define LINE_H
#include "meter.h"
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/tcp.h>
#include <openssl/err.h>
#include <openssl/ssl.h>

struct line {
	int fd;
	SSL *tls;
};

static inline void print_tls_errors(int status, void *file)
{
	if (status)
		ERR_print_errors_fp(file);
}

/* Removes the last argument if it is this word. */
static inline int takes(int *argc, char **argv, const char *word)
{
	int is_there = *argc > 1 && !strcmp(argv[*argc - 1], word);
	*argc -= is_there;
	return is_there;
}

/* Nothing here is secret, so a fixed key stands in for certificates. */
static inline unsigned server_key(SSL *tls, const char *name, unsigned char *key, unsigned room)
{
	(void)tls, (void)name, (void)room;
	memset(key, 1, 32);
	return 32;
}
static inline unsigned client_key(SSL *tls, const char *hint, char *name, unsigned name_room, unsigned char *key, unsigned room)
{
	snprintf(name, name_room, "floor");
	return server_key(tls, hint, key, room);
}

/* Connects to `host`. Without one, prints "listening" and accepts a caller. */
static inline struct line open_line(const char *host, int port, int has_tls)
{
	struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(port)};
	struct line line = {socket(AF_INET, SOCK_STREAM, 0), 0};
	int one = 1;
	if (host) {
		must(inet_pton(AF_INET, host, &at.sin_addr) && !connect(line.fd, (void *)&at, sizeof at), "connect");
	} else {
		setsockopt(line.fd, SOL_SOCKET, SO_REUSEADDR, &one, sizeof one);
		must(!bind(line.fd, (void *)&at, sizeof at) && !listen(line.fd, 1), "bind");
		puts("listening"), fflush(stdout);
		must((line.fd = accept(line.fd, 0, 0)) >= 0, "accept");
	}
	setsockopt(line.fd, IPPROTO_TCP, TCP_NODELAY, &one, sizeof one);
	if (!has_tls)
		return line;
	SSL *tls = line.tls = SSL_new(SSL_CTX_new(TLS_method()));
	on_exit(print_tls_errors, stderr);
	must(tls && SSL_set_min_proto_version(tls, TLS1_3_VERSION) && SSL_set_ciphersuites(tls, "TLS_AES_128_GCM_SHA256"), "TLS");
	SSL_set_psk_server_callback(tls, server_key), SSL_set_psk_client_callback(tls, client_key);
	/* Without buffers, each record would take system calls of its own. */
	BIO *out = BIO_new(BIO_f_buffer());
	BIO_set_write_buffer_size(out, 256 << 10);
	SSL_set_read_ahead(tls, 1), SSL_set_default_read_buffer_len(tls, 256 << 10);
	SSL_set_bio(tls, BIO_new_socket(line.fd, 0), BIO_push(out, BIO_new_socket(line.fd, 0)));
	must((host ? SSL_connect(tls) : SSL_accept(tls)) == 1, "handshake");
	return line;
}

static inline void put(struct line line, const void *from, int length)
{
	if (line.tls)
		must(SSL_write(line.tls, from, length) == length && BIO_flush(SSL_get_wbio(line.tls)) == 1, "SSL_write");
	else
		must(send(line.fd, from, length, 0) == length, "send");
}

/* Reads all of it, and spins if the socket does not block. False at the end of the stream. */
static inline int get(struct line line, void *into, int length)
{
	for (int got = 0; got < length;) {
		char *at = (char *)into + got;
		int n = line.tls ? SSL_read(line.tls, at, length - got) : recv(line.fd, at, length - got, 0);
		if (n > 0)
			got += n;
		else if (n == 0 || (line.tls ? !SSL_want_read(line.tls) : errno != EAGAIN))
			return 0;
	}
	return 1;
}
#endif

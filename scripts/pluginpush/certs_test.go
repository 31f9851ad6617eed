package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestCertificates pushes to a registry that has its own CA, and requires a client certificate.
func TestCertificates(t *testing.T) {
	const host = "example.com:5000" // a name in the certificate of httptest

	r := newRegistry(t)
	server := httptest.NewUnstartedServer(r)
	server.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	server.StartTLS()
	t.Cleanup(server.Close)

	r.host = host
	login(t, host, "user:right")

	// Registries on loopback addresses never use TLS, so all connections to the name are redirected to the server.
	defaultTransport, defaultDir := http.DefaultTransport, certsDir
	t.Cleanup(func() { http.DefaultTransport, certsDir = defaultTransport, defaultDir })
	http.DefaultTransport = &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return net.Dial("tcp", server.Listener.Addr().String())
	}}

	key, err := x509.MarshalPKCS8PrivateKey(server.TLS.Certificates[0].PrivateKey)
	if err != nil {
		t.Fatal(err)
	}

	certificate := &pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}
	contents := map[string]*pem.Block{"ca.crt": certificate, "client.cert": certificate, "client.key": {Type: "PRIVATE KEY", Bytes: key}}
	archive := archived(t, map[string]string{"config.json": "{}", "rootfs/": "", "rootfs/isthmus": "ELF"})

	for files, want := range map[string]string{
		"":                              host + "/ca.crt",
		"ca.crt":                        "rejected the plugin",
		"ca.crt client.cert":            "client.key: no such file",
		"ca.crt client.key":             "client.cert: no such file",
		"ca.crt client.cert client.key": "",
	} {
		certsDir = t.TempDir()
		if err := os.Mkdir(filepath.Join(certsDir, host), 0o700); err != nil {
			t.Fatal(err)
		}

		for name := range strings.FieldsSeq(files) {
			if err := os.WriteFile(filepath.Join(certsDir, host, name), pem.EncodeToMemory(contents[name]), 0o600); err != nil {
				t.Fatal(err)
			}
		}

		got := ""
		if err := push(t.Context(), host+"/isthmus", archive, []string{"1"}); err != nil {
			got = err.Error()
		}

		if (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("with %q: the error is %q, want %q", files, got, want)
		}
	}
}

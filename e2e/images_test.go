//go:build e2e

package e2e

import (
	"debug/elf"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// nginxTestServer answers with the host name. /client returns the client's address instead, and /close-reused closes a
// reused connection without an answer.
const nginxTestServer = `server {
	listen 80;
	location / { return 200 "$hostname\n"; }
	location /client { return 200 "$remote_addr\n"; }
	location /close-reused {
		if ($connection_requests != 1) { return 444; }
		return 200 "$hostname\n";
	}
}`

// buildNginx builds the image nginx:alpine from this machine's nginx. Its default server is nginxTestServer.
func buildNginx(t *testing.T, h *lab.Host) {
	t.Helper()

	files := programFiles(t, "/usr/sbin/nginx")
	files["/var/lib/nginx/empty"] = ""
	files["/etc/nginx/nginx.conf"] = "user root; pid /nginx.pid; events {} http { access_log off; include conf.d/*.conf; }"
	files["/etc/nginx/conf.d/default.conf"] = nginxTestServer

	commitImage(t, h, "nginx:alpine", files, `CMD ["nginx", "-g", "daemon off;"]`, "EXPOSE 80")
}

// programFiles returns the files that a program of this machine needs in an image, by path. The program is in /usr/sbin.
func programFiles(t *testing.T, program string) map[string]string {
	t.Helper()

	read := func(path string) string {
		content, err := os.ReadFile(path)
		return lab.Must(t)(string(content), err)
	}

	files := map[string]string{"/usr/sbin/" + filepath.Base(program): read(program)}
	for _, path := range sharedLibraries(t, program) {
		files[path] = read(path)
	}

	return files
}

func sharedLibraries(t *testing.T, program string) []string {
	t.Helper()

	file, err := elf.Open(program)
	if err != nil {
		t.Fatalf("open %s: %v", program, err)
	}
	defer file.Close()

	// ldd fails for a static program.
	section := file.Section(".interp")
	if section == nil {
		return nil
	}

	// ldd omits the loader of a program that needs no library.
	loader, err := section.Data()
	if err != nil {
		t.Fatalf("find the loader of %s: %v", program, err)
	}

	out, err := exec.Command("ldd", program).Output()
	if err != nil {
		t.Fatalf("list the libraries of %s: %v", program, err)
	}

	libraries := regexp.MustCompile(`/\S+`).FindAllString(string(out), -1)

	return append(libraries, strings.TrimRight(string(loader), "\x00"))
}

// commitImage adds files and Dockerfile instructions to the lab's image. The result stands in for a public image,
// which the hosts of a lab cannot pull.
func commitImage(t *testing.T, h *lab.Host, name string, files map[string]string, instructions ...string) {
	t.Helper()

	for path, content := range files {
		lab.Must(t)("", h.WriteFile("/srv/image"+path, content, 0o755))
	}

	sh(t, h, fmt.Sprintf(`id=$(docker create %s sh)
		docker cp /srv/image/. $id:/
		docker commit -c 'ENV PATH=/usr/sbin:/usr/bin:/bin' -c '%s' $id %s
		docker rm $id
		rm -r /srv/image`, lab.Image, strings.Join(instructions, "' -c '"), name))
}

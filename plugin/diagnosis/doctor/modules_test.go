package doctor

import (
	"os"
	"testing"
	"testing/fstest"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

const (
	builtInIndex  = "lib/modules/6.1.0/modules.builtin"
	loadableIndex = "lib/modules/6.1.0/modules.dep"
	vxlanFile     = "kernel/drivers/net/vxlan/vxlan.ko.xz: kernel/net/ipv4/udp_tunnel.ko.xz\n"
)

// modulesOf returns the modules of a host that runs Linux 6.1.0 and has the given files.
func modulesOf(t *testing.T, files map[string]string) modules {
	host := fstest.MapFS{"proc/sys/kernel/osrelease": {Data: []byte("6.1.0\n")}}
	for name, text := range files {
		host[name] = &fstest.MapFile{Data: []byte(text)}
	}

	root := t.TempDir()
	if err := os.CopyFS(root, host); err != nil {
		t.Fatal(err)
	}

	return readModules(root)
}

func TestModuleAvailable(t *testing.T) {
	type files = map[string]string
	const config = "etc/modprobe.d/hardening.conf"

	for name, tt := range map[string]struct {
		files            files
		available, known bool
	}{
		"loaded":           {files{"sys/module/vxlan/refcnt": "0"}, true, true},
		"built in":         {files{builtInIndex: "kernel/drivers/net/vxlan/vxlan.ko\n"}, true, true},
		"loadable":         {files{loadableIndex: vxlanFile}, true, true},
		"a similar name":   {files{loadableIndex: "kernel/net/openvswitch/vport-vxlan.ko:\n"}, false, true},
		"blacklisted":      {files{loadableIndex: vxlanFile, config: "blacklist vxlan\n"}, false, true},
		"replaced":         {files{loadableIndex: vxlanFile, config: "install vxlan /bin/false\n"}, false, true},
		"others blocked":   {files{loadableIndex: vxlanFile, config: "# blacklist vxlan\ninstall sctp /bin/true\n"}, true, true},
		"loading disabled": {files{loadableIndex: vxlanFile, "proc/sys/kernel/modules_disabled": "1\n"}, false, true},
		"boot option":      {files{loadableIndex: vxlanFile, "proc/cmdline": "ro module_blacklist=sctp,vxlan\n"}, false, true},
		"no index":         {nil, false, false},
	} {
		available, known := modulesOf(t, tt.files).available("vxlan")
		if available != tt.available || known != tt.known {
			t.Errorf("%s: available %t, known %t; want %t, %t", name, available, known, tt.available, tt.known)
		}
	}
}

// TestKernelStaysClosed checks that doctor does not query the kernel if that would load a module.
func TestKernelStaysClosed(t *testing.T) {
	h := Collector{Kernel: func() (Kernel, error) {
		t.Fatal("doctor opens the kernel")
		return nil, nil
	}}
	installed := modulesOf(t, map[string]string{loadableIndex: vxlanFile + "kernel/net/netfilter/nf_tables.ko:\n"})

	var f Facts
	h.queryKernel(t.Context(), &f, installed)

	if f.KernelErr == nil || !f.Kinds[kernel.VXLAN] {
		t.Errorf("the error is %v, and the supported kinds are %v", f.KernelErr, f.Kinds)
	}
}

package machine

import "runtime"

// architecture describes how to build for a kind of machine, and how to emulate it.
type architecture struct {
	debian        string // Debian's name
	goarch        string
	kernelPackage string // Where it exists, the cloud kernel omits hardware drivers but has all network modules.
	qemu          string
	board         string // qemu's -machine
	cpu           string // qemu's -cpu
	console       string
}

var architectures = map[string]architecture{
	"amd64": {"amd64", "amd64", "linux-image-cloud-amd64", "qemu-system-x86_64", "q35", "max", "ttyS0"},
	// The CPU of the Raspberry Pi 4 has no pointer authentication, which is very slow under emulation.
	"arm64": {"arm64", "arm64", "linux-image-cloud-arm64", "qemu-system-aarch64", "virt", "cortex-a72", "ttyAMA0"},
	"armv7": {"armhf", "arm", "linux-image-armmp-lpae", "qemu-system-arm", "virt,highmem=off", "cortex-a15", "ttyAMA0"},
}

// isNative reports whether this machine can run the programs of the architecture.
func (a architecture) isNative() bool { return a.goarch == runtime.GOARCH }

// goEnv returns the environment for building programs that run in the machine, which has a different C library.
func (a architecture) goEnv() []string {
	return []string{"CGO_ENABLED=0", "GOARCH=" + a.goarch, "GOARM=7"}
}

package machine

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	memoryMiB = 3072
	cores     = 2
	// bootLimit is generous. Booting takes ten seconds on an idle machine.
	bootLimit = 3 * time.Minute
)

// A Reader receives the output of a machine's jobs.
type Reader interface {
	// Begin is called before the output of a job.
	Begin(job int) error
	// Line is called for each line of output, including its newline.
	Line(line []byte) error
	// End is called with the job's exit status.
	End(status int) error
}

// Printer is a Reader that copies the output of a job to standard output.
type Printer struct{ Status int } // exit status of the job

func (*Printer) Begin(int) error { return nil }

func (*Printer) Line(line []byte) error {
	_, err := os.Stdout.Write(line)
	return err
}

func (p *Printer) End(status int) error {
	p.Status = status
	return nil
}

// Run starts a virtual machine with the files in payload, runs the jobs in order, and powers the machine off. It
// returns errors from the machine, the reader or ctx; a failed job is not an error. The only file that it leaves behind
// is console, which receives the output of the kernel and init.
func Run(ctx context.Context, d Disk, payload, console string, jobs []Job, r Reader, progress func(string)) error {
	work, err := os.MkdirTemp(filepath.Dir(console), "machine-")
	if err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	defer os.RemoveAll(work)
	mark := newMark()
	if err := os.WriteFile(filepath.Join(payload, initFile), []byte(initScript(mark, jobs)), 0o755); err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	image := filepath.Join(work, "payload")
	size, err := sizeOf(payload)
	if err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	if err := makeFileSystem(ctx, payload, image, size+size/8+16<<20); err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	// Use an abstract socket, because a file path may exceed the length limit of a socket address.
	name := "isthmus-machine-" + mark[1:]
	port, err := net.Listen("unix", "@"+name)
	if err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	defer port.Close()
	begun := time.Now()
	q, err := startQEMU(ctx, d, image, name, console)
	if err != nil {
		return err
	}
	err = q.follow(port, mark, len(jobs), r, func(version string) {
		progress(fmt.Sprintf("Linux %s is up after %.1f s", version, time.Since(begun).Seconds()))
	})
	if off := q.powerOff(err == nil); err == nil {
		err = off
	}
	if err != nil {
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		output, _ := os.ReadFile(console)
		return fmt.Errorf("machine with Debian %s: %w; last console output:\n%s", d.Release, err, tail(output, 40))
	}
	return nil
}

// sizeOf returns the total size of the files in a directory, with room for block overhead.
func sizeOf(dir string) (int64, error) {
	var size int64
	err := filepath.Walk(dir, func(_ string, info os.FileInfo, err error) error {
		if err == nil {
			size += info.Size() + 8192
		}
		return err
	})
	return size, err
}

// qemu is a running virtual machine.
type qemu struct {
	cmd    *exec.Cmd
	stderr bytes.Buffer
	ended  chan struct{}
	err    error // result of the process after it has exited
}

func startQEMU(ctx context.Context, d Disk, payload, port, console string) (*qemu, error) {
	accel := "tcg,thread=multi"
	if d.arch.isNative() && hasKVM() {
		accel = "kvm"
	}
	drive := func(id, file string, more string) []string {
		return []string{"-drive", "id=" + id + ",if=none,format=raw,file=" + file + more, "-device", "virtio-blk-pci,romfile=,drive=" + id}
	}
	q := &qemu{ended: make(chan struct{})}
	q.cmd = exec.CommandContext(ctx, d.arch.qemu, "-nodefaults", "-no-user-config", "-display", "none", "-nic", "none", "-no-reboot",
		"-machine", d.arch.board, "-accel", accel, "-cpu", d.arch.cpu, "-m", strconv.Itoa(memoryMiB), "-smp", strconv.Itoa(cores),
		"-kernel", d.Kernel, "-initrd", d.Initrd,
		// Exit immediately on a kernel panic, and disable hardening features, which only cost time here. With
		// random addresses, qemu would translate the code of a program again for each process.
		"-append", "console="+d.arch.console+" loglevel=4 panic=-1 mitigations=off nokaslr norandmaps init_on_alloc=0 nowatchdog "+d.BootOptions,
		"-serial", "file:"+console,
		"-device", "virtio-serial-pci", "-chardev", "socket,id=port,abstract=on,path="+port, "-device", "virtserialport,chardev=port,nr=1")
	q.cmd.Args = append(q.cmd.Args, drive("disk", d.Image, ",snapshot=on")...)
	q.cmd.Args = append(q.cmd.Args, drive("payload", payload, ",readonly=on")...)
	q.cmd.Stderr = &q.stderr
	q.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // Pdeathsig kills qemu when this thread exits
		defer runtime.UnlockOSThread()
		err := q.cmd.Start()
		started <- err
		if err == nil {
			q.err = q.cmd.Wait()
			close(q.ended)
		}
	}()
	if err := <-started; err != nil {
		return nil, fmt.Errorf("start machine: %w; install qemu with scripts/install machine", err)
	}
	return q, nil
}

// hasKVM reports whether hardware virtualization is available. Some clouds provide /dev/kvm without CPU support for
// virtualization, and only specially built kernels boot there.
func hasKVM() bool {
	processors, err := os.ReadFile("/proc/cpuinfo")
	if err != nil || !regexp.MustCompile(`(?m)^flags\b.*\b(vmx|svm)\b`).Match(processors) {
		return false
	}
	f, err := os.OpenFile("/dev/kvm", os.O_RDWR, 0)
	if err == nil {
		f.Close()
	}
	return err == nil
}

// powerOff waits for the machine to power itself off if orderly is set. Otherwise, or after a timeout, it kills the
// machine.
func (q *qemu) powerOff(orderly bool) error {
	if orderly {
		select {
		case <-q.ended:
		case <-time.After(time.Minute):
			orderly = false
		}
	}
	if !orderly {
		q.cmd.Process.Kill()
		<-q.ended
		return errors.New("the machine did not power off")
	}
	if q.err != nil {
		return fmt.Errorf("qemu: %w: %s", q.err, strings.TrimSpace(q.stderr.String()))
	}
	return nil
}

// follow reads the virtio serial port until the last job has finished.
func (q *qemu) follow(port net.Listener, mark string, jobs int, r Reader, up func(version string)) error {
	go func() { // unblock Accept if qemu exits
		<-q.ended
		port.Close()
	}()
	conn, err := port.Accept()
	if err != nil {
		<-q.ended
		return fmt.Errorf("qemu exited: %w: %s", q.err, strings.TrimSpace(q.stderr.String()))
	}
	defer conn.Close()
	if err := conn.SetReadDeadline(time.Now().Add(bootLimit)); err != nil {
		return err
	}
	in := bufio.NewReader(conn)
	for begun, done := false, 0; ; {
		line, err := in.ReadBytes('\n')
		version, status, ours := parseStatusLine(mark, strings.TrimSuffix(string(line), "\n"))
		switch {
		case errors.Is(err, io.EOF):
			return fmt.Errorf("the machine stopped after %d of %d jobs", done, jobs)
		case err != nil:
			return fmt.Errorf("the machine did not boot: %w", err)
		case ours && version != "":
			err = conn.SetReadDeadline(time.Time{})
			up(version)
			begun = true
			if err == nil {
				err = r.Begin(0)
			}
		case ours:
			err = r.End(status)
			if done++; err == nil && done == jobs {
				return nil
			}
			if err == nil {
				err = r.Begin(done)
			}
		case begun:
			err = r.Line(line)
		}
		if err != nil {
			return err
		}
	}
}

func tail(text []byte, n int) string {
	lines := strings.Split(strings.TrimSpace(strings.ReplaceAll(string(text), "\r", "")), "\n")
	return strings.Join(lines[max(0, len(lines)-n):], "\n")
}

// Job is a program to run in the machine.
type Job struct {
	Dir  string   // working directory, relative to the payload
	Args []string // the program, relative to Dir or in the machine's PATH, and its arguments
}

const initFile = "init" // the machine's init script, in the payload

// The init script does the setup that an init system and the engine's packages would normally do. It loads only the
// modules that are not loaded on demand. File descriptor 3 is the virtio serial port.
const (
	initHead = `export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 TERM=dumb
export ISTHMUS_LAB_TOOL=` + payloadDir + `/` + toolFile + `
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=1777 tmpfs /tmp
mkdir -p /dev/net /dev/pts /dev/shm /run/lock
mknod /dev/net/tun c 10 200
ln -s /proc/self/fd /dev/fd
mount -t devpts devpts /dev/pts
mount -t tmpfs -o mode=1777 tmpfs /dev/shm
mount -t cgroup2 cgroup2 /sys/fs/cgroup
modprobe -a br_netfilter overlay
ip link set lo up
hostname machine
exec 3>/dev/vport0p1
`
	initUp  = `echo "%s up $(uname -r)" >&3` + "\n"
	initJob = `cd %[2]s && %[3]s </dev/null >&3 2>&3
printf '\n%%s end %%d\n' %[1]s $? >&3
`
	initTail = "poweroff -f 2>/dev/null || busybox poweroff -f\n"
)

// initScript returns the machine's init script. Status lines start with mark, which distinguishes them from the output
// of jobs.
func initScript(mark string, jobs []Job) string {
	var b strings.Builder
	b.WriteString(initHead)
	fmt.Fprintf(&b, initUp, mark)
	for _, j := range jobs {
		args := make([]string, len(j.Args))
		for i, a := range j.Args {
			args[i] = quoted(a)
		}
		fmt.Fprintf(&b, initJob, mark, quoted(payloadDir+"/"+j.Dir), strings.Join(args, " "))
	}
	b.WriteString(initTail)
	return b.String()
}

// quoted quotes s as one shell word.
func quoted(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

// newMark returns a random marker that no job prints.
func newMark() string { return "@" + rand.Text() }

// parseStatusLine parses a line that starts with the marker.
func parseStatusLine(mark, line string) (up string, status int, ok bool) {
	rest, ours := strings.CutPrefix(line, mark+" ")
	if !ours {
		return "", 0, false
	}
	if version, is := strings.CutPrefix(rest, "up "); is {
		return version, 0, true
	}
	if code, is := strings.CutPrefix(rest, "end "); is {
		status, err := strconv.Atoi(code)
		return "", status, err == nil
	}
	return "", 0, false
}

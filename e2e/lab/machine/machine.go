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
	program   = "qemu-system-x86_64"
	memoryMiB = 3072
	cores     = 2
	// bootLimit is generous: it takes ten seconds on a machine with nothing else
	// to do.
	bootLimit = 3 * time.Minute
)

// A Reader gets what the jobs of a machine print.
type Reader interface {
	// Begin is told of the job whose lines follow.
	Begin(job int) error
	// Line gets one line, with its end, as the machine prints it.
	Line(line []byte) error
	// End is told the job's exit status.
	End(status int) error
}

// Printer prints what one job prints.
type Printer struct{ Status int } // of the job, once it ended

func (*Printer) Begin(int) error { return nil }

func (*Printer) Line(line []byte) error {
	_, err := os.Stdout.Write(line)
	return err
}

func (p *Printer) End(status int) error {
	p.Status = status
	return nil
}

// Run starts a machine with what is in payload, works off the jobs one by one,
// and powers it off. The error is the machine's, the reader's, or that of ctx; a
// job that fails is not one. Nothing is left but the console, the file that gets
// what the kernel and init say.
func Run(ctx context.Context, d Disk, payload, console string, jobs []Job, r Reader, progress func(string)) error {
	work, err := os.MkdirTemp(filepath.Dir(console), "machine-")
	if err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	defer os.RemoveAll(work)
	mark := newMark()
	if err := os.WriteFile(filepath.Join(payload, initFile), []byte(initOf(mark, jobs)), 0o755); err != nil {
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
	// An abstract socket: the path of a file may be too long for one.
	name := "isthmus-machine-" + mark[1:]
	port, err := net.Listen("unix", "@"+name)
	if err != nil {
		return fmt.Errorf("start machine: %w", err)
	}
	defer port.Close()
	begun := time.Now()
	q, err := power(ctx, d, image, name, console)
	if err != nil {
		return err
	}
	err = q.follow(port, mark, len(jobs), r, func(version string) {
		progress(fmt.Sprintf("Linux %s is up after %.1f s", version, time.Since(begun).Seconds()))
	})
	if off := q.off(err == nil); err == nil {
		err = off
	}
	if err != nil {
		if ctx.Err() != nil {
			err = context.Cause(ctx)
		}
		said, _ := os.ReadFile(console)
		return fmt.Errorf("machine with Debian %s: %w; last console output:\n%s", d.Release, err, tail(said, 40))
	}
	return nil
}

// sizeOf adds up the files of a directory, each in whole blocks.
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

// qemu is a running machine.
type qemu struct {
	cmd    *exec.Cmd
	stderr bytes.Buffer
	ended  chan struct{}
	err    error // of the process, once it ended
}

func power(ctx context.Context, d Disk, payload, port, console string) (*qemu, error) {
	accel := "tcg,thread=multi"
	if virtualizes() {
		accel = "kvm"
	}
	drive := func(id, file string, more string) []string {
		return []string{"-drive", "id=" + id + ",if=none,format=raw,file=" + file + more, "-device", "virtio-blk-pci,drive=" + id}
	}
	q := &qemu{ended: make(chan struct{})}
	q.cmd = exec.CommandContext(ctx, program, "-nodefaults", "-no-user-config", "-display", "none", "-nic", "none", "-no-reboot",
		"-machine", "q35", "-accel", accel, "-cpu", "max", "-m", strconv.Itoa(memoryMiB), "-smp", strconv.Itoa(cores),
		"-kernel", d.Kernel, "-initrd", d.Initrd,
		// A kernel in trouble ends at once; what protects real processors only costs.
		"-append", "console=ttyS0 loglevel=4 panic=-1 mitigations=off nokaslr nowatchdog",
		"-serial", "file:"+console,
		"-device", "virtio-serial-pci", "-chardev", "socket,id=port,abstract=on,path="+port, "-device", "virtserialport,chardev=port,nr=1")
	q.cmd.Args = append(q.cmd.Args, drive("disk", d.Image, ",snapshot=on")...)
	q.cmd.Args = append(q.cmd.Args, drive("payload", payload, ",readonly=on")...)
	q.cmd.Stderr = &q.stderr
	q.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	started := make(chan error)
	go func() {
		runtime.LockOSThread() // its end would be the machine's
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

// virtualizes reports whether a machine need not be emulated. Some clouds have a
// /dev/kvm without processors for it, on which only kernels made for that come up.
func virtualizes() bool {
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

// off waits for the machine to power itself off, or ends it at once.
func (q *qemu) off(orderly bool) error {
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
		return fmt.Errorf("%s: %w: %s", program, q.err, strings.TrimSpace(q.stderr.String()))
	}
	return nil
}

// follow reads the port until the last job has ended.
func (q *qemu) follow(port net.Listener, mark string, jobs int, r Reader, up func(version string)) error {
	go func() { // what follow waits for on the port will not come then
		<-q.ended
		port.Close()
	}()
	conn, err := port.Accept()
	if err != nil {
		<-q.ended
		return fmt.Errorf("%s exited: %w: %s", program, q.err, strings.TrimSpace(q.stderr.String()))
	}
	defer conn.Close()
	if err := conn.SetReadDeadline(time.Now().Add(bootLimit)); err != nil {
		return err
	}
	in := bufio.NewReader(conn)
	for begun, done := false, 0; ; {
		line, err := in.ReadBytes('\n')
		version, status, ours := told(mark, strings.TrimSuffix(string(line), "\n"))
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

// Job is a program that a machine runs.
type Job struct {
	Dir  string   // where, below the payload
	Args []string // the program, from there or from the machine's PATH, and its arguments
}

const initFile = "init" // of the payload; the machine's first process

// The machine's first process does what an init system and the packages of the
// engine would. Of modules it loads only what nothing asks for by itself. File 3
// is the port.
const (
	initHead = `export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8 TERM=dumb
export ISTHMUS_LAB_TOOL=` + payloadDir + `/` + toolFile + `
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs -o mode=1777 tmpfs /tmp
mkdir -p /dev/pts /dev/shm /run/lock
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

// initOf writes the program of the machine's first process. mark begins the lines
// that tell how it goes, among those that the jobs print.
func initOf(mark string, jobs []Job) string {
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

// quoted is a word of the shell.
func quoted(s string) string { return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'" }

// mark draws what no job prints.
func newMark() string { return "@" + rand.Text() }

// told understands a line that begins with the mark.
func told(mark, line string) (up string, status int, ok bool) {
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

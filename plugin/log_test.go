package plugin

import (
	"bufio"
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/plugin/config"
)

// TestLogStreams checks that only errors reach the stream that dockerd logs at level error.
func TestLogStreams(t *testing.T) {
	var out, errOut strings.Builder
	log := newLogger(config.Config{LogLevel: logrus.DebugLevel}, &out, &errOut)
	log.Debug("one")
	log.Info("two")
	log.WithField("part", "test").Warn("three")
	log.Error("four")
	levels := func(text string) string {
		return strings.Join(regexp.MustCompile(`level=\w+`).FindAllString(text, -1), " ")
	}
	if levels(out.String()) != "level=debug level=info level=warning" || levels(errOut.String()) != "level=error" {
		t.Errorf("stdout:\n%s\nstderr:\n%s", &out, &errOut)
	}
	if out, errOut := logStreams(false); out != os.Stderr || errOut != os.Stderr {
		t.Error("the service and the binary do not log everything to stderr")
	}
}

// TestLogWithoutReader logs ten times what a pipe holds while nobody reads it, as when Docker is stopped with live-restore.
func TestLogWithoutReader(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	const lines = 640
	log, logged := newLogger(config.Config{LogJSON: true}, w, w), make(chan struct{})
	go func() {
		defer close(logged)
		for range lines {
			log.Info(strings.Repeat("x", 1024))
		}
	}()
	select {
	case <-logged:
	case <-time.After(30 * time.Second):
		t.Fatal("logging blocks while nobody reads the log")
	}

	// The reader returns. Every line must have been written or counted as dropped.
	resumed, attempts := make(chan struct{}), make(chan int)
	go func() {
		for n := 1; ; n++ {
			log.Info("resumed")
			select {
			case <-resumed:
				attempts <- n
				return
			case <-time.After(10 * time.Millisecond):
			}
		}
	}()
	if err := r.SetReadDeadline(time.Now().Add(30 * time.Second)); err != nil {
		t.Fatal(err)
	}
	written, dropped := 0, 0
	for in := bufio.NewScanner(r); in.Scan(); {
		var line struct {
			Msg     string
			Dropped int
		}
		if err := json.Unmarshal(in.Bytes(), &line); err != nil {
			t.Errorf("%s: %v", in.Bytes(), err)
		}
		if line.Msg == "resumed" {
			break
		}
		if dropped += line.Dropped; line.Dropped == 0 {
			written++
		}
	}
	close(resumed)
	if most := lines + <-attempts; written == 0 || dropped == 0 || written+dropped < lines || written+dropped >= most {
		t.Errorf("%d lines were written and %d reported as dropped, of %d", written, dropped, lines)
	}
}

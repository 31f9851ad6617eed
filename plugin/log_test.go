package plugin

import (
	"bufio"
	"encoding/json"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/plugin/config"
)

// TestLogWithoutReader logs ten times what a pipe holds while nobody reads it, as when Docker is stopped with live-restore.
func TestLogWithoutReader(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	const lines = 640
	log, logged := newLogger(config.Config{LogJSON: true}, w), make(chan struct{})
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

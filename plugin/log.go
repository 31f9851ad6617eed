package plugin

import (
	"io"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/plugin/config"
)

// logStreams returns the stream for lines below error level and the stream for errors. Regardless of their content,
// dockerd logs a managed plugin's stdout at info level and its stderr at error level (moby,
// daemon/pkg/plugin/manager.go).
func logStreams(managed bool) (out, errOut io.Writer) {
	if managed {
		return os.Stdout, os.Stderr
	}
	return os.Stderr, os.Stderr
}

func newLogger(cfg config.Config, out, errOut io.Writer) *logrus.Logger {
	log := logrus.New()
	if cfg.LogLevel != 0 {
		log.SetLevel(cfg.LogLevel)
	}
	output := &logOutput{out: out, errOut: errOut, formatter: &logrus.TextFormatter{DisableColors: true, FullTimestamp: true}}
	if cfg.LogJSON {
		output.formatter = &logrus.JSONFormatter{}
	}
	log.SetFormatter(output)
	log.SetOutput(io.Discard)
	return log
}

// logTimeout is how long a log call waits for the reader of the log.
const logTimeout = time.Second

// logOutput drops log lines while their reader is stalled. The log of a managed plugin is a pipe that dockerd reads, and with
// live-restore the plugin keeps running while dockerd is stopped. A blocked write would stop every goroutine that logs, and many
// of them hold locks. Writes are otherwise synchronous, so a crash loses no lines.
//
// It is the logger's formatter instead of its writer, because a writer is not told the level of a line.
type logOutput struct {
	out, errOut io.Writer
	formatter   logrus.Formatter

	mu      sync.Mutex
	stalled chan struct{} // closed when the write that timed out has finished; nil if there is no such write
	dropped int
}

// Format writes an entry to the stream for its level, and returns nothing for the logger to write.
func (o *logOutput) Format(entry *logrus.Entry) ([]byte, error) {
	line, err := o.formatter.Format(entry)
	if err != nil {
		return nil, err
	}
	stream := o.out
	if entry.Level <= logrus.ErrorLevel {
		stream = o.errOut
	}
	o.write(stream, slices.Clone(line)) // The logger reuses the line's buffer, and a stalled write outlives this call.
	return nil, nil
}

func (o *logOutput) write(stream io.Writer, line []byte) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.stalled != nil {
		select {
		case <-o.stalled:
			o.stalled = nil
		default:
			o.dropped++
			return
		}
	}
	dropped, written := o.takeDropped(), make(chan struct{})
	go func() { // There is nowhere to report the error of a write.
		defer close(written)
		if dropped != nil {
			_, _ = o.out.Write(dropped)
		}
		_, _ = stream.Write(line)
	}()
	select {
	case <-written:
	case <-time.After(logTimeout):
		o.stalled = written
	}
}

// takeDropped returns a log line that reports the dropped lines, if there are any, and resets their count.
func (o *logOutput) takeDropped() []byte {
	if o.dropped == 0 {
		return nil
	}
	line, _ := o.formatter.Format(&logrus.Entry{ // Formatting a number cannot fail.
		Time: time.Now(), Level: logrus.WarnLevel, Data: logrus.Fields{"dropped": o.dropped},
		Message: "log lines were dropped because the log was not being read; isthmus watch --since 1h shows the recent events",
	})
	o.dropped = 0
	return line
}

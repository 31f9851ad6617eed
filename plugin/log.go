package plugin

import (
	"io"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/plugin/config"
)

func newLogger(cfg config.Config, out io.Writer) *logrus.Logger {
	log := logrus.New()
	if cfg.LogLevel != 0 {
		log.SetLevel(cfg.LogLevel)
	}
	log.SetFormatter(&logrus.TextFormatter{DisableColors: true, FullTimestamp: true})
	if cfg.LogJSON {
		log.SetFormatter(&logrus.JSONFormatter{})
	}
	log.SetOutput(&logOutput{out: out, formatter: log.Formatter})
	return log
}

// logTimeout is how long a log call waits for the reader of the log.
const logTimeout = time.Second

// logOutput drops log lines while their reader is stalled. The log of a managed plugin is a pipe that dockerd reads, and with
// live-restore the plugin keeps running while dockerd is stopped. A blocked write would stop every goroutine that logs, and many
// of them hold locks. Writes are otherwise synchronous, so a crash loses no lines. The logger serializes the calls to Write.
type logOutput struct {
	out       io.Writer
	formatter logrus.Formatter
	stalled   chan struct{} // closed when the write that timed out has finished; nil if there is no such write
	dropped   int
}

func (o *logOutput) Write(line []byte) (int, error) {
	if o.stalled != nil {
		select {
		case <-o.stalled:
			o.stalled = nil
		default:
			o.dropped++
			return len(line), nil
		}
	}
	text, written := append(o.takeDropped(), line...), make(chan struct{})
	go func() {
		defer close(written)
		_, _ = o.out.Write(text) // There is nowhere to report an error.
	}()
	select {
	case <-written:
	case <-time.After(logTimeout):
		o.stalled = written
	}
	return len(line), nil
}

// takeDropped returns a log line that reports the dropped lines, if there are any, and resets their count.
func (o *logOutput) takeDropped() []byte {
	if o.dropped == 0 {
		return nil
	}
	line, _ := o.formatter.Format(&logrus.Entry{ // Formatting a number cannot fail.
		Time: time.Now(), Level: logrus.WarnLevel, Data: logrus.Fields{"dropped": o.dropped},
		Message: "log lines were dropped because the log was not being read; see isthmus events for that period",
	})
	o.dropped = 0
	return line
}

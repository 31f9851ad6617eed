package replica

import (
	"fmt"
	"io"
	"log"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/sirupsen/logrus"
)

// logger forwards Raft's log messages with their severity lowered by one level, because the status already shows users
// the important problems. Repeated messages are logged at debug level, because a partitioned voter repeats them in
// every election, several times per second.
type logger struct {
	log    logrus.FieldLogger
	name   string
	args   []any
	recent *recentMessages
}

// repeatEvery is the minimum interval between two identical messages above debug level.
const repeatEvery = 10 * time.Minute

// recentMessages records when each message text was last logged.
type recentMessages struct {
	mu   sync.Mutex
	last map[string]time.Time
}

func (s *recentMessages) seenRecently(msg string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	at, known := s.last[msg]
	if known && time.Since(at) < repeatEvery {
		return true
	}
	s.last[msg] = time.Now()
	return false
}

func newLogger(log logrus.FieldLogger) *logger {
	return &logger{log: log, name: "raft", recent: &recentMessages{last: map[string]time.Time{}}}
}

var _ hclog.Logger = (*logger)(nil)

func (l *logger) Log(level hclog.Level, msg string, args ...any) {
	entry := l.log.WithField("part", l.name)
	args = append(l.args[:len(l.args):len(l.args)], args...)
	for i := 0; i+1 < len(args); i += 2 {
		entry = entry.WithField(fmt.Sprint(args[i]), fmt.Sprint(args[i+1]))
	}
	switch {
	case level < hclog.Warn, l.recent.seenRecently(msg):
		entry.Debug(msg)
	case level >= hclog.Error:
		entry.Warn(msg)
	default:
		entry.Info(msg)
	}
}

func (l *logger) Trace(msg string, args ...any) { l.Log(hclog.Trace, msg, args...) }
func (l *logger) Debug(msg string, args ...any) { l.Log(hclog.Debug, msg, args...) }
func (l *logger) Info(msg string, args ...any)  { l.Log(hclog.Info, msg, args...) }
func (l *logger) Warn(msg string, args ...any)  { l.Log(hclog.Warn, msg, args...) }
func (l *logger) Error(msg string, args ...any) { l.Log(hclog.Error, msg, args...) }

func (l *logger) IsTrace() bool { return false }
func (l *logger) IsDebug() bool { return true }
func (l *logger) IsInfo() bool  { return true }
func (l *logger) IsWarn() bool  { return true }
func (l *logger) IsError() bool { return true }

func (l *logger) ImpliedArgs() []any { return l.args }
func (l *logger) With(args ...any) hclog.Logger {
	return &logger{l.log, l.name, append(l.args[:len(l.args):len(l.args)], args...), l.recent}
}
func (l *logger) Name() string { return l.name }
func (l *logger) Named(name string) hclog.Logger {
	return &logger{l.log, l.name + "." + name, l.args, l.recent}
}
func (l *logger) ResetNamed(name string) hclog.Logger { return &logger{l.log, name, l.args, l.recent} }
func (l *logger) SetLevel(hclog.Level)                {}
func (l *logger) GetLevel() hclog.Level               { return hclog.Debug }

func (l *logger) StandardLogger(o *hclog.StandardLoggerOptions) *log.Logger {
	return log.New(l.StandardWriter(o), "", 0)
}
func (l *logger) StandardWriter(*hclog.StandardLoggerOptions) io.Writer { return logWriter{l} }

type logWriter struct{ l *logger }

func (w logWriter) Write(b []byte) (int, error) {
	w.l.Info(string(b))
	return len(b), nil
}

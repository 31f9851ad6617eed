package sandbox

import (
	"errors"
	"io"
	"os"

	"golang.org/x/sys/unix"
)

// ReadEngineFile returns the beginning of a regular file, as an [Engine] sees it. If no engine is accessible, it reads the file
// that this process has at the path.
func ReadEngineFile(path string, limit int64) ([]byte, error) {
	const flags = os.O_RDONLY | unix.O_NONBLOCK

	var file *os.File

	engines.eachAccessible(searchWhileIdle, func(e Engine) {
		if file == nil {
			file, _ = os.OpenFile(e.path(path), flags, 0)
		}
	})

	if file == nil {
		var err error
		if file, err = os.OpenFile(path, flags, 0); err != nil {
			return nil, err
		}
	}
	defer file.Close()

	if info, err := file.Stat(); err != nil || !info.Mode().IsRegular() {
		return nil, errors.Join(err, errors.New("not a regular file"))
	}

	return io.ReadAll(io.LimitReader(file, limit))
}

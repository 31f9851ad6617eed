package networks

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
)

// driverNameTimeout limits how long an error waits for the engine, which does not respond while it is starting.
const driverNameTimeout = 2 * time.Second

// WithDriverName replaces driver.NamePlaceholder in an error with the name under which the engine knows isthmus. If
// the name is unknown, it explains the placeholder instead of guessing, because Docker searches for a wrong name for
// 15 s before it fails.
func (e *Engine) WithDriverName(ctx context.Context, err error) error {
	if err == nil || !strings.Contains(err.Error(), driver.NamePlaceholder) {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, driverNameTimeout)
	defer cancel()

	name, lookupErr := e.driverName(ctx)
	if lookupErr != nil {
		return fmt.Errorf("%w; replace %s with the name that you pass to -d", err, driver.NamePlaceholder)
	}

	return errors.New(strings.ReplaceAll(err.Error(), driver.NamePlaceholder, name))
}

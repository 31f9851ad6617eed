package config

import "errors"

type invalidError struct{ error }

func (e invalidError) Unwrap() error { return e.error }

// Invalid marks an error that lasts until the user fixes the settings or the files that they refer to. Calls from Docker
// fail immediately with such an error, instead of waiting for the plugin to become ready.
func Invalid(err error) error { return invalidError{err} }

// IsInvalid reports whether err comes from Invalid.
func IsInvalid(err error) bool { return errors.As(err, new(invalidError)) }

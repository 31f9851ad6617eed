package report

import "errors"

type badRequest struct{ error }

// BadRequest marks an error as the caller's fault. It results in HTTP status 400.
func BadRequest(err error) error { return badRequest{err} }

// IsBadRequest reports whether err comes from BadRequest.
func IsBadRequest(err error) bool { return errors.As(err, new(badRequest)) }

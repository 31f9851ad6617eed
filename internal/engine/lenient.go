package engine

import "encoding/json"

// Lenient is a field of a response that has a syntax of its own, such as an address or a time. A malformed field has the zero
// value, so that it does not fail the whole response for callers that need other fields.
type Lenient[T any] struct{ Value T }

// UnmarshalJSON implements json.Unmarshaler. It never fails.
func (l *Lenient[T]) UnmarshalJSON(text []byte) error {
	if json.Unmarshal(text, &l.Value) != nil {
		*l = Lenient[T]{}
	}

	return nil
}

// MarshalJSON implements json.Marshaler.
func (l Lenient[T]) MarshalJSON() ([]byte, error) { return json.Marshal(l.Value) }

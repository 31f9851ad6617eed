package disk

import "encoding/json"

// WriteJSON is like WriteFile for the JSON encoding of v.
func WriteJSON(path string, v any) error {
	b, err := json.Marshal(v)
	if err != nil {
		return err
	}

	return WriteFile(path, b)
}

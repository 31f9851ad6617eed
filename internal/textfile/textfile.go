// Package textfile decodes the text files that users provide, such as settings, backups and Docker's daemon.json.
package textfile

import (
	"bytes"
	"errors"
	"strings"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// ErrZeroBytes means that a file is binary, or has an encoding that no byte-order mark identifies.
var ErrZeroBytes = errors.New("the file contains zero bytes, as UTF-16 without a byte-order mark does; save it as UTF-8")

var lineEndings = strings.NewReplacer("\r\n", "\n", "\r", "\n")

// Decode returns the text of a file, with each line ending converted to \n. A byte-order mark selects UTF-8 or UTF-16,
// which PowerShell's > operator writes. Other content is not converted or validated, because it may contain a secret.
//
// With ErrZeroBytes, Decode still returns the text.
func Decode(content []byte) (string, error) {
	decoded, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), content)
	if bytes.IndexByte(decoded, 0) >= 0 {
		err = ErrZeroBytes
	}

	return lineEndings.Replace(string(decoded)), err
}

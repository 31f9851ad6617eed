package config

import "os"

// ReadKey returns the cluster key that the file contains now, in the forms of Config.Secret and Config.LegacySecret.
func (f SecretFile) ReadKey() (key, legacy Secret, err error) {
	text, err := os.ReadFile(f.resolved())
	if err != nil {
		return nil, nil, err
	}
	return readSecret(f, text, "")
}

package cli

import (
	"encoding/json"
	"os"

	"github.com/isthmus-net/isthmus/plugin/disk"
)

// recordFile exists while an uninstallation that has stopped a process is incomplete.
const recordFile = "/run/isthmus-uninstall.json"

// A processRecord contains the verified paths of a process that uninstall stops. A later run needs them to continue,
// and can no longer read them from the process.
type processRecord struct {
	Socket       string `json:"socket"`
	State        string `json:"state"`
	Program      string `json:"program"`
	KeyFile      string `json:"keyFile"`
	PasswordFile string `json:"passwordFile"`
}

func writeRecord(d *daemon) error {
	text, err := json.Marshal(processRecord{Socket: d.socket, State: d.state, Program: d.program, KeyFile: d.keyFile, PasswordFile: d.passwordFile})
	if err != nil {
		return err
	}

	return disk.WriteFile(recordFile, text)
}

// readRecord returns the zero value if there is no record.
func readRecord() (r processRecord) {
	text, err := os.ReadFile(recordFile)
	if err != nil || json.Unmarshal(text, &r) != nil {
		return processRecord{}
	}

	return r
}

package main

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestExceededGuaranteeFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for slowest, fails := range map[time.Duration]bool{repairLimit: false, repairLimit + time.Second: true} {
			rounds := []time.Duration{time.Second, slowest, time.Second}

			err := printLongest("Repair", repairLimit, len(rounds), func() error {
				time.Sleep(rounds[0])
				rounds = rounds[1:]
				return nil
			})
			if (err != nil) != fails {
				t.Errorf("a round of %v: got the error %v", slowest, err)
			}
		}
	})
}

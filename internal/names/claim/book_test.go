package claim

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// situation describes the host "own", on which one container with a volume has the names.
func situation(now int64, others Contest, runs []cluster.HostID, names ...string) Situation {
	return Situation{
		Self: "own", Now: time.Unix(0, now), Uses: []Use{{ID: 1, Names: names, Data: []container.Storage{"v"}}},
		IDOf:    func(Network) uint32 { return 1 },
		Exists:  func(container.Storage) bool { return true },
		Contest: func(Key) Contest { return others },
		Runs:    func(Key) []cluster.HostID { return runs },
	}
}

func TestClocksDoNotReorderKnownClaims(t *testing.T) {
	s := situation(5, Contest{{"other", Terms{Rank: 1000}}}, nil, "db")

	book, _ := Book{}.Update(s)
	if book[0].Rank != 1001 {
		t.Errorf("the claim has the rank %d", book[0].Rank)
	}

	s = situation(5, Contest{{"other", Terms{Rank: -1000}}}, nil, "db")
	if book = book.Promote(s, s.Uses); book[0].Rank != -1001 {
		t.Errorf("the promotion has the rank %d", book[0].Rank)
	}
}

func TestOriginalWithoutClaim(t *testing.T) {
	book, published := Book{}.Update(situation(5, nil, []cluster.HostID{"other"}, "db"))

	var table Table
	table.Set("own", published)

	if contest := table.Contests()[Key{1, "db"}]; contest.Admits("own") || !contest.Admits("other") {
		t.Errorf("got %+v", book)
	}
}

func TestClaimsAreLimited(t *testing.T) {
	var book Book
	for i := range 100 {
		book, _ = book.Update(situation(int64(i+1), nil, nil, "db", fmt.Sprint("random", i)))
	}

	if len(book) != 2+maxPerVolume || book[0].Name != "db" || book[0].Rank != 1 || book[2].Name != "random98" {
		t.Errorf("got %+v", book)
	}

	var aliases []string
	for i := range 5000 {
		aliases = append(aliases, fmt.Sprint(i, strings.Repeat("x", 200)))
	}

	book, published := book.Update(situation(200, nil, nil, append(aliases, "db")...))
	_, again := book.Update(situation(300, nil, nil, append(aliases, "db")...))

	if len(published) > maxSize || published != again || !slices.ContainsFunc(book, func(e Entry) bool { return e.Name == "db" }) {
		t.Errorf("%d claims take %d bytes, and then %d", len(book), len(published), len(again))
	}
}

func FuzzTable(f *testing.F) {
	f.Add(`[{"network":1,"rank":5,"copy":true,"names":["db","db"]},{"network":1,"names":["db"]}]`)

	f.Fuzz(func(t *testing.T, published string) {
		var table Table
		table.Set("a", cluster.NameClaims(published))
		table.Set("b", encode(decode(cluster.NameClaims(published))))

		for key, contest := range table.Contests() {
			if len(contest) != 2 || contest[0].Terms != contest[1].Terms {
				t.Errorf("%v has the claims %v", key, contest)
			}
		}

		if table.Retain(nil); len(table.Contests()) > 0 {
			t.Errorf("%v remain", table.Contests())
		}
	})
}

package rpc

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"testing"
)

func TestPieces(t *testing.T) {
	var p Pieces
	for _, size := range []int{0, 3 * pieceSize} {
		sent := make([]byte, size)
		rand.Read(sent)
		pieces, err := Pack(sent)
		if err != nil || len(pieces) <= size/pieceSize {
			t.Fatalf("%d pieces: %v", len(pieces), err)
		}
		var got []byte
		for _, piece := range pieces {
			text, err := p.Add(piece)
			if err != nil || (text != nil) != piece.Last {
				t.Fatalf("%d of %d bytes: %v", len(got), size, err)
			}
			if piece.Last && (json.Unmarshal(text, &got) != nil || !bytes.Equal(got, sent)) {
				t.Fatalf("%d of %d bytes: the text differs from the text that was sent", len(got), size)
			}
		}
		last := pieces[len(pieces)-1]
		if _, err := p.Add(Piece{last.Data[:len(last.Data)-1], true}); err == nil {
			t.Errorf("%d bytes were taken though cut short", size)
		}
	}
}

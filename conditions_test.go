package isthmus

import (
	"go/ast"
	"go/parser"
	"go/token"
	"maps"
	"slices"
	"testing"
)

// TestConditions checks that no expression in the module, including its tests, relies on the precedence of && over ||.
func TestConditions(t *testing.T) {
	files, set := sources(t)

	for _, path := range slices.Sorted(maps.Keys(files)) {
		for _, pos := range mixedConditions(files[path]) {
			t.Errorf("%s: the condition mixes && and ||; name its parts, split it, or add parentheses", set.Position(pos))
		}
	}
}

func TestMixedConditions(t *testing.T) {
	for text, want := range map[string]int{
		"a && b && c":          0,
		"a || b || c":          0,
		"a && (b || c)":        0,
		"(a && b) || c":        0,
		"f(a && b) || c":       0,
		"a && b || c":          1,
		"a || b && c":          1,
		"a || b && c || d":     1,
		"!(a && b || c) && d":  1,
		"f(a || b && c, x, y)": 1,
	} {
		expr, err := parser.ParseExpr(text)
		if err != nil {
			t.Fatal(err)
		}

		if got := len(mixedConditions(expr)); got != want {
			t.Errorf("%s: got %d findings, want %d", text, got, want)
		}
	}
}

// mixedConditions returns the position of each || that has an && without parentheses as an operand.
func mixedConditions(root ast.Node) (found []token.Pos) {
	isOperation := func(n ast.Node, op token.Token) bool {
		expr, ok := n.(*ast.BinaryExpr)

		return ok && expr.Op == op
	}

	ast.Inspect(root, func(n ast.Node) bool {
		if !isOperation(n, token.LOR) {
			return true
		}

		or := n.(*ast.BinaryExpr)
		if isOperation(or.X, token.LAND) || isOperation(or.Y, token.LAND) {
			found = append(found, or.OpPos)
		}

		return true
	})

	return found
}

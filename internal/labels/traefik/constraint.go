package traefik

import (
	"go/ast"
	"go/parser"
	"go/token"
	"regexp"
	"slices"
	"strconv"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// maxConstraint limits the length of a constraint, which is evaluated for each container.
const maxConstraint = 4 << 10

// truth is the result of a constraint. The order makes "and" the minimum, and "or" the maximum.
type truth int

const (
	no truth = iota
	maybe
	yes
)

// constraint is a node in the expression of Traefik's setting "constraints". A nil constraint admits all containers.
type constraint struct {
	operator token.Token // NOT, LAND or LOR, unless the node tests a label
	operands []*constraint

	key, value string
	pattern    *regexp.Regexp // for LabelRegex
}

// parseConstraint returns nil if the text is not valid. Traefik also parses it as a Go expression.
func parseConstraint(text string) *constraint {
	if len(text) > maxConstraint {
		return nil
	}

	expression, err := parser.ParseExpr(text)
	if err != nil {
		return nil
	}

	return compile(expression)
}

func compile(expression ast.Expr) *constraint {
	var c constraint

	switch e := ast.Unparen(expression).(type) {
	case *ast.CallExpr:
		return compileTest(e)
	case *ast.UnaryExpr:
		c = constraint{operator: e.Op, operands: []*constraint{compile(e.X)}}
	case *ast.BinaryExpr:
		c = constraint{operator: e.Op, operands: []*constraint{compile(e.X), compile(e.Y)}}
	}

	if !slices.Contains([]token.Token{token.NOT, token.LAND, token.LOR}, c.operator) || slices.Contains(c.operands, nil) {
		return nil
	}

	return &c
}

func compileTest(call *ast.CallExpr) *constraint {
	var texts []string
	for _, argument := range call.Args {
		if literal, ok := argument.(*ast.BasicLit); ok {
			text, _ := strconv.Unquote(literal.Value) // Traefik rejects a number, so its result does not matter.
			texts = append(texts, text)
		}
	}

	function, isName := call.Fun.(*ast.Ident)
	if !isName || len(texts) != 2 {
		return nil
	}

	if function.Name == "Label" {
		return &constraint{key: texts[0], value: texts[1]}
	}
	if pattern, err := regexp.Compile(texts[1]); err == nil && function.Name == "LabelRegex" {
		return &constraint{key: texts[0], pattern: pattern}
	}

	return nil
}

// evaluate returns the result that Traefik gets from the labels that it sees, and the result that all labels would give.
func (c *constraint) evaluate(subject labels.Container) (seen, actual truth) {
	if c == nil {
		return yes, yes
	}
	if len(c.operands) == 0 {
		return c.test(subject)
	}

	seen, actual = c.operands[0].evaluate(subject)
	if c.operator == token.NOT {
		return yes - seen, yes - actual
	}

	otherSeen, otherActual := c.operands[1].evaluate(subject)
	if c.operator == token.LAND {
		return min(seen, otherSeen), min(actual, otherActual)
	}

	return max(seen, otherSeen), max(actual, otherActual)
}

func (c *constraint) test(subject labels.Container) (seen, actual truth) {
	value, isVisible := subject.Labels[c.key]

	matches := value == c.value
	if c.pattern != nil {
		matches = c.pattern.MatchString(value)
	}
	if matches {
		seen = yes
	}

	switch hasKey, hasValue := subject.Withheld.MayContain(c.key, c.value); {
	case isVisible || !hasKey:
		return seen, seen
	case hasValue || c.pattern != nil:
		return seen, maybe
	}

	return seen, no
}

// keys returns the keys of the labels that the constraint tests.
func (c *constraint) keys() (out []string) {
	if c == nil {
		return nil
	}
	if len(c.operands) == 0 {
		return []string{c.key}
	}

	for _, operand := range c.operands {
		out = append(out, operand.keys()...)
	}

	return out
}

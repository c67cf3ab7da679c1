// The sequential specification of one key, against which Porcupine checks a history.

package main

import (
	"maps"
	"math"
	"slices"

	"github.com/anishathalye/porcupine"
)

type kind string

const (
	// Requests to the service.
	read          kind = "read"
	write         kind = "write"
	compareAndSet kind = "compare-and-set"
	// Calls to a node's state API.
	putState kind = "put-state"
	getState kind = "get-state"
	getEntry kind = "get-entry"
	listKeys kind = "list-keys"
)

var kinds = []kind{read, write, compareAndSet, putState, getState, getEntry, listKeys}

// never is the return time of an operation whose outcome is unknown.
const never = math.MaxInt64

// pair is a key's state and its map entry. Zero means absent, and no value is written twice.
type pair struct{ State, Entry int64 }

type input struct {
	Key      string `json:"register_id"`
	Kind     kind   `json:"kind"`
	Expected int64  `json:"expected"`
	Value    int64  `json:"value"`
}

type history = []porcupine.Operation

var model = porcupine.Model{
	Partition: byKey,
	Init:      func() any { return pair{} },
	Step: func(state, in, out any) (bool, any) {
		return step(state.(pair), in.(input), out.(pair))
	},
}

func step(current pair, in input, seen pair) (isLegal bool, next pair) {
	switch {
	case in.Kind == putState:
		return true, pair{in.Value, current.Entry}
	case in.Kind == getState, in.Kind == listKeys:
		return seen.State == current.State, current
	case in.Kind == write, in.Kind == compareAndSet && current.State == in.Expected:
		return seen == current, pair{in.Value, in.Value}
	default:
		return seen == current, current
	}
}

func byKey(all history) []history {
	keys := map[string]history{}
	for _, op := range all {
		key := op.Input.(input).Key
		keys[key] = append(keys[key], op)
	}
	return slices.Collect(maps.Values(keys))
}

// withoutUnseenWrites drops unfinished writes that nobody has read. They can always be ordered
// last, but each one doubles the search.
func withoutUnseenWrites(all history) history {
	seen := map[int64]bool{}
	for _, op := range all {
		seen[op.Output.(pair).State] = true
	}
	return slices.DeleteFunc(slices.Clone(all), func(op porcupine.Operation) bool {
		return op.Return == never && !seen[op.Input.(input).Value]
	})
}

// withStaleRead makes one read return a value that was overwritten before the read began.
func withStaleRead(all history) history {
	for _, ops := range byKey(all) {
		for _, overwrite := range ops {
			old := overwrite.Output.(pair)
			if overwrite.Input.(input).Kind != write || old.State == 0 {
				continue
			}
			for i, op := range ops {
				if op.Input.(input).Kind == getState && op.Call > overwrite.Return {
					ops[i].Output = old
					return ops
				}
			}
		}
	}
	panic("no read follows a write")
}

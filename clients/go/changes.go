package atoll

import "maps"

// operation is a JSON object that changes a key.
type operation map[string]any

func jsonBytes[T string | []byte](data T) any {
	return map[string][]byte{"base64": append([]byte{}, data...)}
}

func jsonList(names []string) []any {
	list := make([]any, len(names))
	for i, name := range names {
		list[i] = jsonBytes(name)
	}
	return list
}

// Change is a change of a map field, of a key in a batch or of a row. Use the constructors.
type Change struct {
	name      string
	kind      Kind
	operation operation
	options   parameters
}

// With adds options to a change in a batch or a transaction, such as [Sort] or [Previous].
func (c Change) With(options ...Option) Change {
	c.options = c.options.with(options...)
	return c
}

// Put writes a key, a row or a register field.
func Put(name string, value []byte) Change {
	return Change{name: name, kind: Register, operation: operation{"put": jsonBytes(value)}}
}

// PutLWW writes a last-write-wins field of a map.
func PutLWW(name string, value []byte) Change {
	return Change{name: name, kind: LWW, operation: operation{"put": jsonBytes(value)}}
}

// Delete deletes a key or a row.
func Delete(name string) Change { return Change{name: name, operation: operation{"delete": true}} }

// Drop removes a field of a map.
func Drop(name string, kind Kind) Change {
	return Change{name: name, kind: kind, operation: operation{"drop": true}}
}

// Check changes nothing. In a transaction, it requires a condition on a key.
func Check(name string, condition Option) Change { return Change{name: name}.With(condition) }

// Increment adds to a counter or a strong integer.
func Increment(name string, by int64) Change {
	return Change{name: name, kind: Counter, operation: operation{"increment": by}}
}

// Add adds elements to a set.
func Add(name string, elements ...string) Change {
	return Change{name: name, kind: Set, operation: operation{"add": jsonList(elements)}}
}

// Remove removes elements from a set.
func Remove(name string, elements ...string) Change {
	return Change{name: name, kind: Set, operation: operation{"remove": jsonList(elements)}}
}

// Enable turns a flag on or off.
func Enable(name string, on bool) Change {
	return Change{name: name, kind: Flag, operation: operation{"enable": on}}
}

// Raise raises a maximum to at least this number.
func Raise(name string, number int64) Change {
	return Change{name: name, kind: Max, operation: operation{"raise": number}}
}

// Update changes the fields of a map.
func Update(name string, fields ...Change) Change {
	entries := make([]operation, len(fields))
	for i, field := range fields {
		entries[i] = field.options.entry("field", field.name, field.operation)
		entries[i]["kind"] = field.kind
	}
	return Change{name: name, kind: Map, operation: operation{"update": entries}}
}

// onlyIncrements returns the operation without its other changes, or nil if it has no increment.
func (o operation) onlyIncrements() operation {
	if _, ok := o["increment"]; ok {
		return o
	}
	var kept []operation
	keep := func(field operation) {
		if increments := field.onlyIncrements(); increments != nil {
			kept = append(kept, increments)
		}
	}
	switch fields := o["update"].(type) {
	case []operation:
		for _, field := range fields {
			keep(field)
		}
	case []any: // decoded from a response
		for _, field := range fields {
			object, _ := field.(map[string]any)
			keep(object)
		}
	}
	if kept == nil {
		return nil
	}
	reduced := maps.Clone(o)
	reduced["update"] = kept
	return reduced
}

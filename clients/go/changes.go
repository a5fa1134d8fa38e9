package atoll

import (
	"cmp"
	"maps"
	"slices"
)

// operation is a JSON object that changes a key.
type operation map[string]any

// bytesField is the JSON form of arbitrary bytes.
type bytesField struct {
	Base64 []byte `json:"base64"`
}

func jsonBytes[T string | []byte](data T) any { return bytesField{append([]byte{}, data...)} }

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
	update := Change{name: name, kind: Map, operation: operation{"update": entries}}
	for i, field := range fields {
		update = update.With(field.options.only(nil, "to a map field")...)
		entries[i] = parameters{}.entry("field", field.name, field.operation)
		entries[i]["kind"] = field.kind
	}
	return update
}

// entry is a change of a batch or a transaction as a JSON object, and the key that it changes.
type entry struct {
	fields operation
	origin string
}

// checkedOptions checks the options of a change to the key origin, and resolves [Previous].
func (c Change) checkedOptions(origin string, accepted []string) (parameters, *Error) {
	options := c.options.only(accepted, "to this change").resolvePrevious(origin)
	if _, ok := options.find("if-revision"); ok && !slices.Contains(accepted, "if-revision") {
		return nil, cmp.Or(options.check(), refused(ErrWrongKind, "a batch has no compare-and-set; use Transact"))
	}
	return options, options.check()
}

// encode returns the JSON form of a change to the key origin.
func (c Change) encode(nameField, origin string, accepted []string) (entry, *Error) {
	options, failure := c.checkedOptions(origin, accepted)
	return entry{options.entry(nameField, c.name, c.operation), origin}, failure
}

// onlyRemoves reports whether the operation turns a flag off or removes elements of a set.
func (o operation) onlyRemoves() bool { return o["enable"] == false || o["remove"] != nil }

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

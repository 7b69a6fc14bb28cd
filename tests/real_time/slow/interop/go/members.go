package main

import (
	"encoding/hex"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"
	"unsafe"

	"github.com/hashicorp/memberlist"
)

var states = map[memberlist.NodeStateType]string{
	memberlist.StateAlive:   "alive",
	memberlist.StateSuspect: "suspect",
	memberlist.StateDead:    "dead",
	memberlist.StateLeft:    "left",
}

// record mirrors memberlist's internal node type. It starts with the public Node,
// but has a separate State field. memberlist never sets Node.State.
var record = func() reflect.Type {
	nodes, _ := reflect.TypeFor[memberlist.Memberlist]().FieldByName("nodeMap")
	return nodes.Type.Elem().Elem()
}()

// stateOf returns the actual state of a node. The pointer must come from memberlist,
// not from a copy. The caller must hold memberlist's node lock.
func stateOf(n *memberlist.Node) memberlist.NodeStateType {
	state := reflect.NewAt(record, unsafe.Pointer(n)).Elem().FieldByName("State")
	return memberlist.NodeStateType(state.Int())
}

// members returns copies of the members, sorted by name, with their actual states.
// It takes the lock because Members returns pointers to nodes that keep changing.
func members(list *memberlist.Memberlist) []memberlist.Node {
	live := list.Members()
	lock := (*sync.RWMutex)(reflect.ValueOf(list).Elem().FieldByName("nodeLock").Addr().UnsafePointer())
	lock.RLock()
	defer lock.RUnlock()
	var nodes []memberlist.Node
	for _, n := range live {
		node := *n
		node.State = stateOf(n)
		nodes = append(nodes, node)
	}
	slices.SortFunc(nodes, func(a, b memberlist.Node) int { return strings.Compare(a.Name, b.Name) })
	return nodes
}

// find returns a copy of the member with this name.
func find(list *memberlist.Memberlist, name string) (*memberlist.Node, error) {
	for _, n := range members(list) {
		if n.Name == name {
			return &n, nil
		}
	}
	return nil, fmt.Errorf("no member %q", name)
}

// describe converts nodes for the answer to "members".
func describe(nodes []memberlist.Node) []object {
	list := []object{}
	for _, n := range nodes {
		list = append(list, object{
			"name":     n.Name,
			"addr":     n.Address(),
			"state":    states[n.State],
			"meta":     string(n.Meta),
			"meta_hex": hex.EncodeToString(n.Meta),
			"protocol": [3]uint8{n.PMin, n.PMax, n.PCur},
			"delegate": [3]uint8{n.DMin, n.DMax, n.DCur},
		})
	}
	return list
}

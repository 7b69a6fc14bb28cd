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

// record is the type in which memberlist keeps a node. It begins with the Node
// that we are given, but has a field State of its own; Node.State is never set.
var record = func() reflect.Type {
	nodes, _ := reflect.TypeFor[memberlist.Memberlist]().FieldByName("nodeMap")
	return nodes.Type.Elem().Elem()
}()

// stateOf finds the true state of a node that memberlist gave us (not of a
// copy). Its lock on the nodes must be held.
func stateOf(n *memberlist.Node) memberlist.NodeStateType {
	state := reflect.NewAt(record, unsafe.Pointer(n)).Elem().FieldByName("State")
	return memberlist.NodeStateType(state.Int())
}

// members copies what Members gives, by name and with the true states. Members
// gives pointers to nodes that go on changing, hence the lock.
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

// find gives a copy of the member with this name.
func find(list *memberlist.Memberlist, name string) (*memberlist.Node, error) {
	for _, n := range members(list) {
		if n.Name == name {
			return &n, nil
		}
	}
	return nil, fmt.Errorf("no member %q", name)
}

// describe puts nodes into the answer to "members".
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

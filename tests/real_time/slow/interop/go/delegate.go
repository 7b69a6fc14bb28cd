package main

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/memberlist"
)

// remembered is the number of broadcasts that a node keeps for deduplication.
const remembered = 1000

// retransmitMult is the retransmit multiplier for broadcasts. With the local
// profile's value of 2, one broadcast in twelve misses a given node out of five.
const retransmitMult = 8

// delegate is the application on top of memberlist. It prints all received events
// and forwards broadcasts. memberlist calls it from several goroutines.
type delegate struct {
	out   *output
	queue memberlist.TransmitLimitedQueue
	nodes atomic.Int32

	lock  sync.Mutex
	meta  string
	state string
	seen  []string
}

func newDelegate(out *output) *delegate {
	d := &delegate{out: out}
	d.queue.RetransmitMult = retransmitMult
	d.queue.NumNodes = func() int { return int(d.nodes.Load()) }
	return d
}

func (d *delegate) setMeta(text string) error {
	if len(text) > memberlist.MetaMaxSize {
		return fmt.Errorf("metadata is longer than %d bytes", memberlist.MetaMaxSize)
	}
	d.lock.Lock()
	defer d.lock.Unlock()
	d.meta = text
	return nil
}

func (d *delegate) setState(text string) {
	d.lock.Lock()
	defer d.lock.Unlock()
	d.state = text
}

// broadcast queues a text for gossip and reports whether the text is new.
func (d *delegate) broadcast(text string) bool {
	d.lock.Lock()
	defer d.lock.Unlock()
	if slices.Contains(d.seen, text) {
		return false
	}
	d.seen = append(d.seen, text)
	if len(d.seen) > remembered {
		d.seen = d.seen[1:]
	}
	d.queue.QueueBroadcast(broadcast(text))
	return true
}

// NodeMeta is part of memberlist.Delegate.
func (d *delegate) NodeMeta(int) []byte {
	d.lock.Lock()
	defer d.lock.Unlock()
	return []byte(d.meta)
}

// NotifyMsg is part of memberlist.Delegate.
func (d *delegate) NotifyMsg(message []byte) {
	text := string(message)
	if strings.HasPrefix(text, "b:") && !d.broadcast(text) {
		return
	}
	if len(text) <= 200 {
		d.out.write(object{"event": "message", "text": text})
		return
	}
	first := []rune(text[:80])[:20] // a character has at most 4 bytes
	d.out.write(object{"event": "message", "len": len(text), "first": string(first)})
}

// GetBroadcasts is part of memberlist.Delegate.
func (d *delegate) GetBroadcasts(overhead, limit int) [][]byte {
	return d.queue.GetBroadcasts(overhead, limit)
}

// LocalState is part of memberlist.Delegate.
func (d *delegate) LocalState(bool) []byte {
	d.lock.Lock()
	defer d.lock.Unlock()
	return []byte(d.state)
}

// MergeRemoteState is part of memberlist.Delegate.
func (d *delegate) MergeRemoteState(state []byte, join bool) {
	d.out.write(object{"event": "merge", "text": string(state), "join": join})
}

// NotifyJoin is part of memberlist.EventDelegate.
func (d *delegate) NotifyJoin(n *memberlist.Node) {
	d.nodes.Add(1)
	d.tell("join", n)
}

// NotifyUpdate is part of memberlist.EventDelegate.
func (d *delegate) NotifyUpdate(n *memberlist.Node) {
	d.tell("update", n)
}

// NotifyLeave is part of memberlist.EventDelegate.
func (d *delegate) NotifyLeave(n *memberlist.Node) {
	d.nodes.Add(-1)
	d.tell("leave", n)
}

// tell prints a membership event. Like all event callbacks, it runs while
// memberlist holds its node lock.
func (d *delegate) tell(event string, n *memberlist.Node) {
	d.out.write(object{
		"event": event,
		"name":  n.Name,
		"addr":  n.Address(),
		"meta":  string(n.Meta),
		"state": states[stateOf(n)],
	})
}

// broadcast is a queued text. It is never invalidated by another broadcast.
type broadcast string

func (b broadcast) Message() []byte                       { return []byte(b) }
func (b broadcast) Invalidates(memberlist.Broadcast) bool { return false }
func (b broadcast) Finished()                             {}
func (b broadcast) UniqueBroadcast()                      {}

// Command interop runs one HashiCorp memberlist node as a peer for the tests of
// actix-memberlist. It reads commands from standard input, prints events as JSON
// lines on standard output, and writes memberlist's log to standard error. Read
// the output continuously, because the node blocks while the pipe is full.
//
// Flags:
//
//	-name NAME               name of the node ("go")
//	-bind IP:PORT            address, port 0 takes a free one ("127.0.0.1:0")
//	-label TEXT              label of packets and streams
//	-key HEX                 key of 16, 24 or 32 bytes, repeatable, the first is primary
//	-protocol N              protocol version to speak (2)
//	-delegate-protocol N     delegate protocol version, 0 to N are understood (0)
//	-compress                compress what is sent
//	-meta TEXT               metadata of the node
//	-profile lan|local       default configuration to begin with ("local")
//	-dead-reclaim DURATION   when another address may take a dead node's name (0: never)
//
// Flags that override the profile:
//
//	-probe-interval, -probe-timeout, -gossip-interval, -push-pull-interval DURATION
//	-suspicion-mult N
//
// Commands, one per line, run in order:
//
//	join ADDR[,ADDR..]       join through these nodes ("contacted")
//	members                  the nodes alive or suspect ("members")
//	meta TEXT                change the metadata and notify peers
//	send NAME TEXT           user message over a stream
//	cast NAME TEXT           user message in a packet
//	send-size NAME N         like send or cast, with N bytes "x"
//	cast-size NAME N
//	broadcast TEXT           gossip the user message "b:"+TEXT
//	state TEXT               user state for push/pull from now on
//	ping NAME                round-trip time in microseconds ("rtt_us")
//	key-add HEX              install a key; the first one turns encryption on
//	key-use HEX              make an installed key the primary
//	key-remove HEX           drop a key that is not the primary
//	keys                     the installed keys, the primary first ("keys")
//	health                   health score, 0 is best ("score")
//	leave                    leave the cluster; the process keeps running
//	shutdown                 stop and exit with 0
//	crash                    exit with 1 immediately, as on end of input
//
// Every command except crash is answered by one line:
//
//	{"event":"done","command":WORD,"error":null or TEXT, plus the fields named above}
//
// Events:
//
//	{"event":"ready","name","addr"}                            always the first line
//	{"event":"join"|"update"|"leave","name","addr","meta","state"}
//	{"event":"message","text"}                                 up to 200 bytes
//	{"event":"message","len","first"}                          longer; first 20 characters
//	{"event":"merge","text","join"}                            user state of another node
//
// The node also reports its own join, update and leave events. A message that
// starts with "b:" is printed and forwarded only the first time it is received.
package main

import (
	"bufio"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"
)

// broadcastTimeout is how long meta and leave wait for their broadcast.
const broadcastTimeout = 5 * time.Second

// object is one line of the output.
type object map[string]any

// output writes lines from any goroutine. Lines are buffered until start is
// called, so that "ready" is the first line.
type output struct {
	lock    sync.Mutex
	started bool
	early   []object
}

func (o *output) start(ready object) {
	o.lock.Lock()
	defer o.lock.Unlock()
	o.started = true
	for _, line := range append([]object{ready}, o.early...) {
		encode(line)
	}
	o.early = nil
}

func (o *output) write(line object) {
	o.lock.Lock()
	defer o.lock.Unlock()
	if !o.started {
		o.early = append(o.early, line)
		return
	}
	encode(line)
}

func encode(line object) {
	lines := json.NewEncoder(os.Stdout)
	lines.SetEscapeHTML(false)
	if err := lines.Encode(line); err != nil {
		log.Fatal(err)
	}
}

// node holds the state that commands operate on.
type node struct {
	list     *memberlist.Memberlist
	delegate *delegate
	keys     *memberlist.Keyring
}

func main() {
	keys := &memberlist.Keyring{}
	flag.Func("key", "encryption `key` in hex, repeatable, the first is primary", func(text string) error {
		return withKey(text, keys.AddKey)
	})
	name := flag.String("name", "go", "name of the node")
	bind := flag.String("bind", "127.0.0.1:0", "`address` to listen on")
	label := flag.String("label", "", "label of packets and streams")
	protocol := flag.Uint("protocol", memberlist.ProtocolVersion2Compatible, "protocol version to speak")
	delegateProtocol := flag.Uint("delegate-protocol", 0, "delegate protocol version")
	compress := flag.Bool("compress", false, "compress what is sent")
	meta := flag.String("meta", "", "metadata of the node")
	profile := flag.String("profile", "local", "lan or local")
	deadReclaim := flag.Duration("dead-reclaim", 0, "when another address may take a dead node's name")
	probeInterval := flag.Duration("probe-interval", -1, "override of the profile")
	probeTimeout := flag.Duration("probe-timeout", -1, "override of the profile")
	gossipInterval := flag.Duration("gossip-interval", -1, "override of the profile")
	pushPullInterval := flag.Duration("push-pull-interval", -1, "override of the profile")
	suspicionMult := flag.Int("suspicion-mult", -1, "override of the profile")
	flag.Parse()
	if flag.NArg() > 0 {
		log.Fatalf("unexpected argument %q", flag.Arg(0))
	}
	addr, err := netip.ParseAddrPort(*bind)
	if err != nil {
		log.Fatal(err)
	}

	var config *memberlist.Config
	switch *profile {
	case "lan":
		config = memberlist.DefaultLANConfig()
	case "local":
		config = memberlist.DefaultLocalConfig()
	default:
		log.Fatalf("unknown profile %q", *profile)
	}
	override(&config.ProbeInterval, *probeInterval)
	override(&config.ProbeTimeout, *probeTimeout)
	override(&config.GossipInterval, *gossipInterval)
	override(&config.PushPullInterval, *pushPullInterval)
	override(&config.SuspicionMult, *suspicionMult)
	config.Name = *name
	config.BindAddr = addr.Addr().String()
	config.BindPort = int(addr.Port())
	config.Label = *label
	config.Keyring = keys
	config.ProtocolVersion = uint8(min(*protocol, 255))
	config.DelegateProtocolVersion = uint8(min(*delegateProtocol, 255))
	config.DelegateProtocolMax = config.DelegateProtocolVersion
	config.EnableCompression = *compress
	config.DeadNodeReclaimTime = *deadReclaim

	out := &output{}
	d := newDelegate(out)
	if err := d.setMeta(*meta); err != nil {
		log.Fatal(err)
	}
	config.Delegate = d
	config.Events = d
	list, err := memberlist.Create(config)
	if err != nil {
		log.Fatal(err)
	}
	out.start(object{"event": "ready", "name": *name, "addr": list.LocalNode().Address()})

	n := &node{list, d, keys}
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<20)
	for lines.Scan() {
		word, rest, _ := strings.Cut(lines.Text(), " ")
		if word == "crash" {
			break
		}
		answer := object{"event": "done", "command": word, "error": nil}
		if err := n.run(word, rest, answer); err != nil {
			answer["error"] = err.Error()
		}
		out.write(answer)
		if word == "shutdown" {
			return
		}
	}
	os.Exit(1)
}

// override sets a field of the profile if its flag was given.
func override[T int | time.Duration](field *T, value T) {
	if value >= 0 {
		*field = value
	}
}

// withKey decodes a hex key and passes it to the callback.
func withKey(text string, use func([]byte) error) error {
	key, err := hex.DecodeString(text)
	if err != nil {
		return err
	}
	return use(key)
}

// run executes one command and adds its results to the answer.
func (n *node) run(word, rest string, answer object) error {
	switch word {
	case "join":
		contacted, err := n.list.Join(strings.Split(rest, ","))
		answer["contacted"] = contacted
		return err
	case "members":
		answer["members"] = describe(members(n.list))
		return nil
	case "meta":
		if err := n.delegate.setMeta(rest); err != nil {
			return err
		}
		return n.list.UpdateNode(broadcastTimeout)
	case "send", "cast", "send-size", "cast-size":
		return n.message(word, rest)
	case "broadcast":
		n.delegate.broadcast("b:" + rest)
		return nil
	case "state":
		n.delegate.setState(rest)
		return nil
	case "ping":
		to, err := find(n.list, rest)
		if err != nil {
			return err
		}
		rtt, err := n.list.Ping(to.Name, &net.UDPAddr{IP: to.Addr, Port: int(to.Port)})
		answer["rtt_us"] = rtt.Microseconds()
		return err
	case "key-add":
		return withKey(rest, n.keys.AddKey)
	case "key-use":
		return withKey(rest, n.keys.UseKey)
	case "key-remove":
		if len(n.keys.GetKeys()) == 0 {
			return errors.New("no keys") // RemoveKey would panic
		}
		return withKey(rest, n.keys.RemoveKey)
	case "keys":
		keys := []string{}
		for _, key := range n.keys.GetKeys() {
			keys = append(keys, hex.EncodeToString(key))
		}
		answer["keys"] = keys
		return nil
	case "health":
		answer["score"] = n.list.GetHealthScore()
		return nil
	case "leave":
		return n.list.Leave(broadcastTimeout)
	case "shutdown":
		return n.list.Shutdown()
	}
	return fmt.Errorf("unknown command %q", word)
}

// message sends a user message to one node.
func (n *node) message(word, rest string) error {
	name, text, _ := strings.Cut(rest, " ")
	how, sized := strings.CutSuffix(word, "-size")
	if sized {
		size, err := strconv.ParseUint(text, 10, 31)
		if err != nil {
			return err
		}
		text = strings.Repeat("x", int(size))
	}
	to, err := find(n.list, name)
	if err != nil {
		return err
	}
	if how == "send" {
		return n.list.SendReliable(to, []byte(text))
	}
	return n.list.SendBestEffort(to, []byte(text))
}

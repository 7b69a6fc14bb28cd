// Counters as grains of a Proto.Actor cluster, for comparison with keyed actors.
//
//	protoactor server PORT    the only member, which hosts all grains
//	protoactor client PORT    a cluster client, which hosts none and receives its answers on PORT+1
package main

import (
	"fmt"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/asynkron/protoactor-go/actor"
	"github.com/asynkron/protoactor-go/cluster"
	"github.com/asynkron/protoactor-go/cluster/identitylookup/disthash"
	"github.com/asynkron/protoactor-go/remote"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const (
	host        = "127.0.0.1"
	kind        = "counter"
	timeout     = 20 * time.Second
	keyCount    = 1_000
	tasks       = 64
	calls       = 128_000
	serialCalls = 5_000
)

type counter struct{ value uint64 }

func (c *counter) Receive(ctx actor.Context) {
	if _, increment := ctx.Message().(*emptypb.Empty); increment {
		c.value++
		ctx.Respond(wrapperspb.UInt64(c.value))
	}
}

// oneServer is a fixed membership. The bundled "automanaged" provider would listen on all interfaces.
type oneServer struct{ port int }

func (s oneServer) announce(c *cluster.Cluster, id string) error {
	c.MemberList.UpdateClusterTopology(cluster.Members{{Id: id, Host: host, Port: int32(s.port), Kinds: []string{kind}}})
	return nil
}
func (s oneServer) StartMember(c *cluster.Cluster) error { return s.announce(c, c.ActorSystem.ID) }
func (s oneServer) StartClient(c *cluster.Cluster) error { return s.announce(c, "server") }
func (s oneServer) Shutdown(bool) error                  { return nil }

// serial returns the median time of one call at a time, in microseconds.
func serial(call func(int)) float64 {
	times := make([]time.Duration, serialCalls)
	for i := range times {
		start := time.Now()
		call(i)
		times[i] = time.Since(start)
	}
	slices.Sort(times)
	return times[serialCalls/2].Seconds() * 1e6
}

// concurrent returns the calls per second from concurrent tasks.
func concurrent(call func(int)) float64 {
	var group sync.WaitGroup
	start := time.Now()
	for task := range tasks {
		group.Go(func() {
			for i := task; i < calls; i += tasks {
				call(i)
			}
		})
	}
	group.Wait()
	return calls / time.Since(start).Seconds()
}

func main() {
	port, err := strconv.Atoi(os.Args[2])
	if err != nil {
		log.Fatal(err)
	}
	node := func(listen int, option cluster.ConfigOption) *cluster.Cluster {
		system := actor.NewActorSystem(actor.WithMetricProviders(nil))
		return cluster.New(system, cluster.Configure("bench", oneServer{port}, disthash.New(), remote.Configure(host, listen), option))
	}
	switch role := os.Args[1]; role {
	case "server":
		props := actor.PropsFromProducer(func() actor.Actor { return &counter{} })
		node(port, cluster.WithKinds(cluster.NewKind(kind, props))).StartMember()
		fmt.Println("ready")
		select {}
	case "client":
		client := node(port+1, cluster.WithRequestTimeout(timeout))
		client.StartClient()
		keys := make([]string, keyCount)
		for i := range keys {
			keys[i] = fmt.Sprintf("user-%010d", i)
		}
		increment := func(i int) {
			answer, err := client.Request(keys[i%keyCount], kind, &emptypb.Empty{})
			if count, _ := answer.(*wrapperspb.UInt64Value); count.GetValue() == 0 {
				log.Fatalf("answer %v, error %v", answer, err)
			}
		}
		serial(increment)
		fmt.Printf("protoactor increment_p50_us %.2f\n", serial(increment))
		fmt.Printf("protoactor increments_per_s %.2f\n", concurrent(increment))
	default:
		log.Fatalf("unknown role %s", role)
	}
}

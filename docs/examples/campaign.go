// Command campaign leads an election, works while the lease is held, and resigns.
//
// Usage: campaign ELECTION CA CERT KEY HOST:PORT...
// The stubs come from protoc: docs/grpc.md has the command.
package main

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"log"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	pb "regent/v1"
)

// now is a monotonic clock that keeps running while the machine is suspended, unlike Go's own clock.
func now() time.Duration {
	var time unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &time); err != nil {
		log.Fatal(err)
	}
	return asDuration(time.Nano())
}

func asDuration(nanoseconds int64) time.Duration { return time.Duration(nanoseconds) }

func milliseconds(count uint64) time.Duration { return time.Duration(count) * time.Millisecond }

// Session is a session that a goroutine keeps alive.
type Session struct {
	nodes  []pb.ElectionServiceClient
	opened *pb.OpenSessionResponse
	lane   uint64
	serial uint64
	nonce  uint64
	length time.Duration

	mutex      sync.Mutex
	at         int           // The coordinator in use.
	granted    uint64        // The newest grant that this session knows of.
	confirmed  uint64        // The newest grant that an acknowledged renewal has confirmed.
	validUntil time.Duration // On the clock of now.
	over       bool
}

func (s *Session) node() pb.ElectionServiceClient {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.nodes[s.at%len(s.nodes)]
}

func (s *Session) nextNode() {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.at++
}

// write tries the coordinators in turn until one responds. Every write has a new serial number, so it is applied
// only once, however often it is sent.
func (s *Session) write(call func(context.Context, pb.ElectionServiceClient, *pb.RequestId) error) error {
	s.serial++
	request := &pb.RequestId{Client: s.lane, Serial: s.serial}
	for giveUp := now() + 15*time.Second; ; s.nextNode() {
		ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		err := call(ctx, s.node(), request)
		cancel()
		// The request may or may not have been applied.
		code := status.Code(err)
		if code != codes.Unavailable && code != codes.DeadlineExceeded || now() > giveUp {
			return err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// Open opens a session at one of the coordinators.
func Open(nodes []pb.ElectionServiceClient, ttl time.Duration) (*Session, error) {
	s := &Session{nodes: nodes, lane: random(), nonce: random()}
	err := s.write(func(ctx context.Context, node pb.ElectionServiceClient, request *pb.RequestId) (err error) {
		s.opened, err = node.OpenSession(ctx, &pb.OpenSessionRequest{
			Request: request, TtlMs: uint64(ttl.Milliseconds()), Nonce: s.nonce, Label: "campaign.go",
		})
		return err
	})
	if err != nil {
		return nil, err
	}
	// The holder stops before any coordinator may give the lease to another client.
	granted := milliseconds(s.opened.TtlMs)
	drift := granted * time.Duration(s.opened.RhoPpm) / 1_000_000
	s.length = granted - drift - milliseconds(s.opened.FenceBudgetMs)
	go s.keepAlive()
	return s, nil
}

// renew sends one renewal. A lost response is treated as RESEND.
func (s *Session) renew(renewal *pb.Renewal) *pb.Renewed {
	ctx, cancel := context.WithTimeout(context.Background(), s.length/8)
	defer cancel()
	lost := &pb.Renewed{Outcome: pb.Renewed_RESEND}
	stream, err := s.node().KeepAlive(ctx)
	if err != nil || stream.Send(&pb.KeepAliveRequest{Renewals: []*pb.Renewal{renewal}}) != nil {
		return lost
	}
	answer, err := stream.Recv()
	if err != nil || len(answer.Renewed) == 0 {
		return lost
	}
	return answer.Renewed[0]
}

func (s *Session) keepAlive() {
	acked := uint64(0)
	for number := uint64(1); ; number++ {
		s.mutex.Lock()
		named, over := s.granted, s.over
		s.mutex.Unlock()
		if over {
			return
		}
		sent := now() // The lease is measured from before the request is sent.
		renewed := s.renew(&pb.Renewal{
			Session: s.opened.Session, Nonce: s.nonce, Number: number, Acked: acked, KnownGrant: named,
		})
		pause := milliseconds(s.opened.RenewIntervalMs)
		switch renewed.Outcome {
		case pb.Renewed_EXTENDED:
			acked = number
			s.mutex.Lock()
			s.validUntil = sent + s.length
			s.confirmed = max(s.confirmed, min(named, renewed.Grant))
			s.granted = max(s.granted, renewed.Grant)
			s.mutex.Unlock()
		case pb.Renewed_SESSION_GONE, pb.Renewed_NONCE_STALE:
			s.mutex.Lock()
			s.over = true
			s.mutex.Unlock()
		default:
			s.nextNode()
			pause = 50 * time.Millisecond
		}
		// Confirm a new grant immediately.
		s.waitFor(pause, func() bool { return s.over || s.granted > named })
	}
}

// waitFor returns when the condition holds, or after this time.
func (s *Session) waitFor(most time.Duration, holds func() bool) {
	for end := now() + most; now() < end; time.Sleep(5 * time.Millisecond) {
		s.mutex.Lock()
		done := holds()
		s.mutex.Unlock()
		if done {
			return
		}
	}
}

// Campaign waits until this session leads the election, and returns the epoch.
func (s *Session) Campaign(election string, value []byte) (*pb.Epoch, error) {
	for {
		s.mutex.Lock()
		confirmed, over := s.confirmed, s.over
		s.mutex.Unlock()
		if over {
			return nil, errors.New("the session is over")
		}
		var answer *pb.CampaignResponse
		err := s.write(func(ctx context.Context, node pb.ElectionServiceClient, request *pb.RequestId) (err error) {
			answer, err = node.Campaign(ctx, &pb.CampaignRequest{
				Request: request, Election: election, Session: s.opened.Session, Nonce: s.nonce, Value: value,
			})
			return err
		})
		if err != nil {
			return nil, err
		}
		revision := answer.GetEpoch().GetRevision() // 0 while the session waits in the queue.
		if revision > 0 && revision <= confirmed {
			return answer.Epoch, nil
		}
		s.mutex.Lock()
		s.granted = max(s.granted, revision)
		s.mutex.Unlock()
		s.waitFor(5*time.Second, func() bool { return s.over || s.confirmed > confirmed })
	}
}

// Holds tells whether this program may act under the epoch. Call it before every action.
func (s *Session) Holds(epoch *pb.Epoch) bool {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return !s.over && now() < s.validUntil && epoch.Revision <= s.confirmed
}

// Resign gives up the leadership. Stop acting as the leader before you call it.
func (s *Session) Resign(election string, epoch *pb.Epoch) error {
	return s.write(func(ctx context.Context, node pb.ElectionServiceClient, request *pb.RequestId) error {
		_, err := node.Resign(ctx, &pb.ResignRequest{
			Request: request, Election: election, Session: s.opened.Session, Nonce: s.nonce, Epoch: epoch,
		})
		return err
	})
}

// Close ends the session.
func (s *Session) Close() error {
	s.mutex.Lock()
	s.over = true
	s.mutex.Unlock()
	return s.write(func(ctx context.Context, node pb.ElectionServiceClient, request *pb.RequestId) error {
		_, err := node.CloseSession(ctx, &pb.CloseSessionRequest{
			Request: request, Session: s.opened.Session, Nonce: s.nonce,
		})
		return err
	})
}

func random() uint64 {
	var bytes [8]byte
	if _, err := rand.Read(bytes[:]); err != nil {
		log.Fatal(err)
	}
	return binary.BigEndian.Uint64(bytes[:]) | 1
}

func max(a, b uint64) uint64 {
	if a > b {
		return a
	}
	return b
}

func min(a, b uint64) uint64 {
	if a < b {
		return a
	}
	return b
}

func connect(ca, cert, key string, addresses []string) ([]pb.ElectionServiceClient, error) {
	pair, err := tls.LoadX509KeyPair(cert, key)
	if err != nil {
		return nil, err
	}
	text, err := os.ReadFile(ca)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(text)
	config := &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots, MinVersion: tls.VersionTLS13}
	var nodes []pb.ElectionServiceClient
	for _, address := range addresses {
		connection, err := grpc.Dial(address, grpc.WithTransportCredentials(credentials.NewTLS(config)))
		if err != nil {
			return nil, err
		}
		nodes = append(nodes, pb.NewElectionServiceClient(connection))
	}
	return nodes, nil
}

func run(election, ca, cert, key string, addresses []string) error {
	nodes, err := connect(ca, cert, key, addresses)
	if err != nil {
		return err
	}
	session, err := Open(nodes, 5*time.Second)
	if err != nil {
		return err
	}
	epoch, err := session.Campaign(election, []byte("campaign.go"))
	if err != nil {
		return err
	}
	for step := 0; step < 10; step++ {
		if !session.Holds(epoch) {
			return errors.New("the lease is over: another client may lead now")
		}
		// Send the epoch with every write. The receiver refuses an epoch lower than the highest it has seen.
		fmt.Printf("step %d under epoch %d.%d\n", step, epoch.Incarnation, epoch.Revision)
		time.Sleep(500 * time.Millisecond)
	}
	if err := session.Resign(election, epoch); err != nil {
		return err
	}
	return session.Close()
}

func main() {
	if len(os.Args) < 6 {
		log.Fatal("usage: campaign ELECTION CA CERT KEY HOST:PORT...")
	}
	if err := run(os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5:]); err != nil {
		log.Fatal(err)
	}
}

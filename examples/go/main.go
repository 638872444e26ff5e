// A consumer and a worker in Go, on one connection with etcd's client. docs/reference/wire-conventions.md says how to
// run it.
//
// For each message of the topic "signups", it submits the task greet(name), runs that task as a worker, and signals the
// greeting to the workflow run that the message's header "run" names.
package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "example/kvstore/v1"
)

const pause = 200 * time.Millisecond

// A handler returns what to commit for an attempt. Its context ends if the attempt must stop.
type handler func(context.Context, *pb.TaskAttempt) (*pb.TaskCompleteRequest, error)

var (
	etcd  *clientv3.Client
	tasks pb.TasksClient

	errInvalid = errors.New("invalid input") // No retry can cure it.
)

func main() {
	var err error
	etcd, err = clientv3.New(clientv3.Config{
		Endpoints:            os.Args[1:],
		TLS:                  credentials(os.Getenv("CREDENTIALS")),
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	tasks = pb.NewTasksClient(etcd.ActiveConnection())

	group := &pb.Subscription{Name: named("greeter"), Pattern: named("signups")}
	if _, err := call(context.Background(), tasks.SetSubscription, &pb.TaskSetSubscriptionRequest{Subscription: group, Keep: true}); err != nil {
		log.Fatal(err)
	}
	go serve("kvstore/subscription/"+named("greeter"), consume)
	serve(named("greetings"), greet)
}

// named puts the name of the team in front, such as "shop.signups" with TEAM=shop.
func named(name string) string {
	if team := os.Getenv("TEAM"); team != "" {
		return team + "." + name
	}
	return name
}

// credentials loads a folder of `kvstore key credentials`, whose certificate is the login. Without one, TLS is off.
func credentials(folder string) *tls.Config {
	if folder == "" {
		return nil
	}
	pair, pairErr := tls.LoadX509KeyPair(folder+"/tls.crt", folder+"/tls.key")
	ca, caErr := os.ReadFile(folder + "/ca.crt")
	if err := errors.Join(pairErr, caErr); err != nil {
		log.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// greet runs the task greet(name).
func greet(_ context.Context, attempt *pb.TaskAttempt) (*pb.TaskCompleteRequest, error) {
	var args []string
	var kwargs map[string]any
	err := json.Unmarshal(attempt.Task.Payload, &[]any{&args, &kwargs})
	if err != nil || attempt.Task.Name != "greet" || len(args) != 1 || len(kwargs) != 0 {
		return nil, fmt.Errorf(`%w: expected the task greet with the payload [["name"], {}]`, errInvalid)
	}
	result, err := json.Marshal("Hello, " + args[0])
	return &pb.TaskCompleteRequest{Result: result}, err
}

// consume handles a message of the topic.
func consume(ctx context.Context, attempt *pb.TaskAttempt) (*pb.TaskCompleteRequest, error) {
	if attempt.Change == nil {
		return nil, fmt.Errorf("%w: messages were pruned before they were read", errInvalid)
	}
	name, headers := openEnvelope(attempt.Change.Event.Kv.Value)
	if headers["run"] == "" {
		return nil, fmt.Errorf(`%w: the message has no header "run"`, errInvalid)
	}
	payload, err := json.Marshal([]any{[]any{string(name)}, map[string]any{}})
	if err != nil {
		return nil, err
	}
	// The id comes from the message, so a repeated attempt finds the task of the first one.
	result, err := submitAndWait(ctx, &pb.Task{Id: "greet/" + attempt.Task.Id, Queue: named("greetings"), Name: "greet", Payload: payload})
	if err != nil {
		return nil, err
	}
	// The signal commits with the acknowledgement, so it is sent exactly once.
	signal := &pb.KeysOp_RequestSignal{RequestSignal: &pb.SignalRequest{Id: headers["run"], Name: "greeted", Data: result}}
	return &pb.TaskCompleteRequest{KeysTxn: &pb.KeysTxnRequest{Success: []*pb.KeysOp{{Request: signal}}}}, nil
}

// openEnvelope splits the stored value of a message into its body and its headers.
func openEnvelope(value []byte) ([]byte, map[string]string) {
	var headers map[string]string
	head, body, found := bytes.Cut(value, []byte("\n"))
	if found && bytes.HasPrefix(head, []byte("\x00{")) && json.Unmarshal(head[1:], &headers) == nil {
		return body, headers
	}
	return value, nil
}

// submitAndWait submits a task and returns its result.
func submitAndWait(ctx context.Context, task *pb.Task) ([]byte, error) {
	submitted, err := call(ctx, tasks.Submit, &pb.TaskSubmitRequest{Tasks: []*pb.Task{task}})
	if err != nil {
		return nil, err
	}
	for {
		found, err := call(ctx, tasks.Get, &pb.TaskGetRequest{Id: submitted.Ids[0], Wait: true})
		if err != nil {
			return nil, err
		}
		switch found.Status.State {
		case pb.TaskState_DONE:
			return found.Status.Result, nil
		case pb.TaskState_FAILED, pb.TaskState_CANCELLED:
			return nil, fmt.Errorf("the task is %v: %s", found.Status.State, found.Status.Error)
		}
	}
}

// serve works on a queue for ever. Its lease and its attempts outlast a connection, and end when the lease expires.
func serve(queue string, handle handler) {
	for {
		lease, err := call(context.Background(), func(ctx context.Context, ttl int64, _ ...grpc.CallOption) (*clientv3.LeaseGrantResponse, error) {
			return etcd.Grant(ctx, ttl)
		}, 10)
		if err != nil {
			log.Fatal(err)
		}
		renewals, err := etcd.KeepAlive(context.Background(), lease.ID)
		if err != nil {
			log.Fatal(err)
		}
		go func() {
			for range renewals { // etcd's client logs warnings unless they are read.
			}
		}()
		leased, stopAttempts := context.WithCancel(context.Background())
		var running sync.Map // The CancelFunc of each attempt, by its fencing token.
		for {
			err = work(leased, &pb.TaskWorkRequest{Worker: int64(lease.ID), Queues: []string{queue}, Capacity: 1}, &running, handle)
			if !isTransient(err) {
				break
			}
			time.Sleep(pause)
		}
		stopAttempts()
		if status.Code(err) != codes.NotFound {
			log.Fatal(err)
		}
	}
}

// work starts and stops attempts as one stream says, and returns the reason why the stream has closed.
func work(leased context.Context, registration *pb.TaskWorkRequest, running *sync.Map, handle handler) error {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(leased))
	defer cancel()
	stream, err := tasks.Work(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(registration) // If this fails, Recv returns the reason.
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		for _, attempt := range response.Attempts {
			if _, found := running.Load(attempt.Token); found {
				continue // A new stream resends the attempts that are still running.
			}
			attemptCtx, stop := context.WithCancel(leased)
			running.Store(attempt.Token, stop)
			// Only a loop that keeps reading notices in time that the stream has closed.
			go func() {
				defer running.Delete(attempt.Token)
				defer stop()
				run(attemptCtx, attempt, handle)
			}()
		}
		for _, token := range response.Cancelled {
			if stop, found := running.Load(token); found {
				stop.(context.CancelFunc)()
			}
		}
	}
}

// run completes or fails an attempt. It reports also one that was stopped, to free its slot.
func run(ctx context.Context, attempt *pb.TaskAttempt, handle handler) {
	completion, err := handle(ctx, attempt)
	ctx = context.WithoutCancel(ctx)
	if err == nil {
		completion.Id, completion.Token = attempt.Task.Id, attempt.Token
		_, err = call(ctx, tasks.Complete, completion)
	}
	if err == nil {
		log.Print("completed ", attempt.Task.Id)
		return
	}
	log.Print("failed ", attempt.Task.Id, ": ", err)
	failure := &pb.TaskFailRequest{Id: attempt.Task.Id, Token: attempt.Token, Error: err.Error(), IsFinal: errors.Is(err, errInvalid)}
	// FailedPrecondition means that the attempt is already over.
	if _, err := call(ctx, tasks.Fail, failure); err != nil && status.Code(err) != codes.FailedPrecondition {
		log.Fatal(err)
	}
}

// call repeats a request until the cluster has accepted or refused it, or ctx ends. The request must be idempotent.
func call[Request, Response any](ctx context.Context, method func(context.Context, Request, ...grpc.CallOption) (Response, error), request Request) (Response, error) {
	for {
		limited, cancel := context.WithTimeout(ctx, 15*time.Second)
		response, err := method(limited, request)
		cancel()
		if !isTransient(err) || ctx.Err() != nil {
			return response, err
		}
		time.Sleep(pause)
	}
}

func isTransient(err error) bool {
	code := status.Code(err)
	var wrapped interface{ Code() codes.Code } // etcd's client wraps the errors of its own methods.
	if errors.As(err, &wrapped) {
		code = wrapped.Code()
	}
	switch code {
	case codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Internal, codes.Canceled:
		return true
	}
	return err == io.EOF || errors.Is(err, context.DeadlineExceeded)
}

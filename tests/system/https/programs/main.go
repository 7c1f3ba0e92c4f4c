// A gRPC server and its client, for the health service that comes with grpc-go.
//
//	grpc serve ADDRESS
//	grpc call ADDRESS HOST CA-FILE
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	pb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
)

// Each call of Check changes the status of this service, which sends a message to its watchers.
const watched = "watched"

type server struct{ *health.Server }

func (s server) Check(ctx context.Context, in *pb.HealthCheckRequest) (*pb.HealthCheckResponse, error) {
	next := pb.HealthCheckResponse_SERVING
	if now, _ := s.Server.Check(ctx, &pb.HealthCheckRequest{Service: watched}); now.GetStatus() == next {
		next = pb.HealthCheckResponse_NOT_SERVING
	}
	s.SetServingStatus(watched, next)
	return s.Server.Check(ctx, in)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func serve(address string) {
	all := grpc.NewServer()
	pb.RegisterHealthServer(all, server{health.NewServer()})
	log.Fatal(all.Serve(must(net.Listen("tcp", address))))
}

// The stream stays open during the unary calls, so a proxy that buffers it makes the client hang.
func call(address, host, caFile string) {
	trust := grpc.WithTransportCredentials(must(credentials.NewClientTLSFromFile(caFile, "")))
	connection := must(grpc.NewClient("passthrough:///"+address, trust, grpc.WithAuthority(host), grpc.WithNoProxy()))
	client, ctx := pb.NewHealthClient(connection), context.Background()
	stream := must(client.Watch(ctx, &pb.HealthCheckRequest{Service: watched}))
	must(stream.Recv())
	for range 2 {
		fmt.Println("unary:", must(client.Check(ctx, &pb.HealthCheckRequest{})).Status)
		fmt.Println("stream:", must(stream.Recv()).Status)
	}
	_, err := client.Check(ctx, &pb.HealthCheckRequest{Service: "other"})
	fmt.Println("error:", status.Code(err))
}

func main() {
	switch arguments := os.Args[1:]; {
	case len(arguments) == 2 && arguments[0] == "serve":
		serve(arguments[1])
	case len(arguments) == 4 && arguments[0] == "call":
		call(arguments[1], arguments[2], arguments[3])
	default:
		log.Fatal("usage: grpc serve ADDRESS | grpc call ADDRESS HOST CA-FILE")
	}
}

// Stands in for the three stock sidecars that are not built here, as far as release 0.1.0's chart and the tests need them.
// With --kubelet-registration-path it registers the driver with the kubelet, like node-driver-registrar. With --health-port
// it answers /healthz while the driver's socket accepts connections, like livenessprobe. As the health monitor it only waits.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"google.golang.org/grpc"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

const driver = "csi.cairn.dev"

var (
	address  = flag.String("csi-address", "", "the driver's socket")
	endpoint = flag.String("kubelet-registration-path", "", "the driver's socket on the node")
	registry = flag.String("plugin-registration-path", "/registration", "the directory that the kubelet watches")
	port     = flag.String("health-port", "", "the port of /healthz")
	_        = flag.Bool("leader-election", false, "ignored")
)

type registrar struct {
	registration.UnimplementedRegistrationServer
}

func (registrar) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{
		Type: registration.CSIPlugin, Name: driver, Endpoint: *endpoint, SupportedVersions: []string{"1.0.0"},
	}, nil
}

func (registrar) NotifyRegistrationStatus(
	_ context.Context, status *registration.RegistrationStatus,
) (*registration.RegistrationStatusResponse, error) {
	if !status.PluginRegistered {
		log.Fatalf("registration failed: %s", status.Error)
	}
	return &registration.RegistrationStatusResponse{}, nil
}

func probe() error {
	connection, err := net.Dial("unix", *address)
	if err != nil {
		return err
	}
	return connection.Close()
}

func main() {
	flag.Parse()
	if *port != "" {
		http.HandleFunc("/healthz", func(response http.ResponseWriter, _ *http.Request) {
			if err := probe(); err != nil {
				http.Error(response, err.Error(), http.StatusInternalServerError)
			}
		})
		go func() { log.Fatal(http.ListenAndServe(":"+*port, nil)) }()
	}
	if *endpoint != "" {
		for probe() != nil {
			time.Sleep(time.Second)
		}
		socket := *registry + "/" + driver + "-reg.sock"
		os.Remove(socket)
		listener, err := net.Listen("unix", socket)
		if err != nil {
			log.Fatal(err)
		}
		defer os.Remove(socket)
		server := grpc.NewServer()
		registration.RegisterRegistrationServer(server, registrar{})
		go func() { log.Fatal(server.Serve(listener)) }()
	}
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGTERM)
	<-stop
}

package etcdmain

import (
	"flag"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"reflect"
	"strings"
	"unsafe"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"go.etcd.io/etcd/server/v3/embed"
)

// PrintSurface tells what this release knows: flags, keys of the configuration file, RPCs and metrics, those included
// that have no value yet.
func PrintSurface() {
	cfg := newConfig()
	cfg.cf.flagSet.VisitAll(func(f *flag.Flag) {
		fmt.Printf("flag\t%s\t%T\t%s\n", f.Name, f.Value, f.DefValue)
		if f.Name == "feature-gates" {
			fmt.Println(f.Usage)
		}
	})
	printKeys(reflect.TypeOf(embed.ConfigFile), "")
	printKeys(reflect.TypeOf(*cfg), "") // in 3.5 the command has keys of its own
	serve(cfg.ec)
	printMetrics()
}

func printKeys(section reflect.Type, prefix string) {
	for i := range section.NumField() {
		field := section.Field(i)
		key, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		inner := field.Type
		if inner.Kind() == reflect.Pointer {
			inner = inner.Elem()
		}
		if key == "" && field.Type.Kind() == reflect.Struct {
			printKeys(inner, prefix)
		} else if key != "" && key != "-" {
			kind := field.Type.String()
			if inner.Kind() == reflect.Struct {
				kind = "section"
				printKeys(inner, prefix+key+".")
			}
			fmt.Printf("key\t%s%s\t%s\t\n", prefix, key, kind)
		}
	}
}

// serve starts a member, since some metrics are registered by one that runs.
func serve(cfg embed.Config) {
	cfg.Dir, _ = os.MkdirTemp("", "surface")
	defer os.RemoveAll(cfg.Dir)
	cfg.Metrics, cfg.LogLevel = "extensive", "error"
	cfg.ServiceRegister = func(server *grpc.Server) {
		for name, service := range server.GetServiceInfo() {
			for _, method := range service.Methods {
				fmt.Printf("rpc\t%s/%s\t\t\n", name, method.Name)
			}
		}
	}
	any := []url.URL{{Scheme: "http", Host: "127.0.0.1:0"}}
	cfg.ListenPeerUrls, cfg.ListenClientUrls = any, any
	member, err := embed.StartEtcd(&cfg)
	if err != nil {
		panic(err)
	}
	// Answered once clients are served, which is when the last metrics are registered.
	answer, err := http.Get("http://" + member.Clients[0].Addr().String() + "/health")
	if err != nil {
		panic(err)
	}
	answer.Body.Close()
}

func printMetrics() {
	families, err := prometheus.DefaultGatherer.Gather()
	if err != nil {
		panic(err)
	}
	kinds := map[string]string{}
	for _, family := range families {
		kinds[family.GetName()] = family.GetType().String()
	}
	all := reflect.ValueOf(prometheus.DefaultRegisterer).Elem().FieldByName("collectorsByID")
	for _, collector := range *(*map[uint64]prometheus.Collector)(unsafe.Pointer(all.UnsafeAddr())) {
		descriptions := make(chan *prometheus.Desc, 1000)
		collector.Describe(descriptions)
		close(descriptions)
		for description := range descriptions {
			text := description.String()
			_, name, _ := strings.Cut(text, `fqName: "`)
			name, _, _ = strings.Cut(name, `"`)
			_, labels, _ := strings.Cut(text, "variableLabels: ")
			kind := kinds[name]
			if kind == "" {
				kind = fmt.Sprintf("%T", collector)
			}
			fmt.Printf("metric\t%s\t%s %s\t\n", name, kind, strings.Trim(labels, "{}[]"))
		}
	}
}

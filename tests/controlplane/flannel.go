package main

import (
	"flag"
	"fmt"
	"sync"

	"github.com/flannel-io/flannel/pkg/backend"
	_ "github.com/flannel-io/flannel/pkg/backend/hostgw"
	_ "github.com/flannel-io/flannel/pkg/backend/vxlan"
	"github.com/flannel-io/flannel/pkg/ipmatch"
	"github.com/flannel-io/flannel/pkg/subnet/kube"
	"github.com/flannel-io/flannel/pkg/trafficmngr/iptables"
	"k8s.io/apiserver/pkg/server"
)

// The defaults of flanneld.
const (
	flannelAnnotations   = "flannel.alpha.coreos.com"
	flannelResyncSeconds = 5
)

// flanneld runs Flannel as `flanneld --kube-subnet-mgr --ip-masq` does. Flannel's own main package
// also links backends that need cgo or the SDK of a cloud. NODE_NAME names the node.
func flanneld() error {
	flags := flag.NewFlagSet("flanneld", flag.ExitOnError)
	kubeconfig := flags.String("kubeconfig-file", "", "kubeconfig; without it, that of a pod")
	netConf := flags.String("net-config-path", "/etc/kube-flannel/net-conf.json", "pod network and backend")
	subnetFile := flags.String("subnet-file", "/run/flannel/subnet.env", "written once the node is set up")
	iface := flags.String("iface", "", "interface towards other nodes; without it, that of the default route")
	if err := flags.Parse(arguments()); err != nil {
		return err
	}
	ctx := server.SetupSignalContext()
	subnets, err := kube.NewSubnetManager(ctx, "", *kubeconfig, flannelAnnotations, *netConf, true)
	if err != nil {
		return fmt.Errorf("cannot watch the nodes: %w", err)
	}
	config, err := subnets.GetNetworkConfig(ctx)
	if err != nil {
		return fmt.Errorf("cannot read %s: %w", *netConf, err)
	}
	families, err := ipmatch.GetIPFamily(config.EnableIPv4, config.EnableIPv6)
	if err != nil {
		return err
	}
	underlay, err := ipmatch.LookupExtIface(*iface, "", "", families, ipmatch.PublicIPOpts{})
	if err != nil {
		return fmt.Errorf("cannot find the interface towards other nodes: %w", err)
	}
	driver, err := backend.NewManager(ctx, subnets, underlay).GetBackend(config.BackendType)
	if err != nil {
		return err
	}
	network, err := driver.RegisterNetwork(ctx, new(sync.WaitGroup), config)
	if err != nil {
		return fmt.Errorf("cannot set up the backend %s: %w", config.BackendType, err)
	}
	lease := network.Lease()

	rules := new(iptables.IPTablesManager)
	if err := rules.Init(ctx); err != nil {
		return fmt.Errorf("cannot use iptables: %w", err)
	}
	const withoutRandomFully = false
	err = rules.SetupAndEnsureMasqRules(ctx,
		config.Network, lease.Subnet, config.Network,
		config.IPv6Network, lease.IPv6Subnet, config.IPv6Network,
		lease, flannelResyncSeconds, withoutRandomFully)
	if err != nil {
		return fmt.Errorf("cannot set up masquerading: %w", err)
	}
	rules.SetupAndEnsureForwardRules(ctx, config.Network, config.IPv6Network, flannelResyncSeconds)

	const masquerades = true
	err = subnets.HandleSubnetFile(*subnetFile, config, masquerades, lease.Subnet, lease.IPv6Subnet, network.MTU())
	if err != nil {
		return fmt.Errorf("cannot write %s: %w", *subnetFile, err)
	}
	network.Run(ctx)
	return nil
}

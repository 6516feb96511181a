//go:build kubernetes

// This file has a build tag, because client-go takes minutes to compile.

package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
)

func init() {
	makers["kubernetes"] = newKubernetes
}

// Finishes each write, even if the election is cancelled.
//
// A new leader renews its Lease at once. If the election is cancelled during that write, client-go may fail to release the
// Lease. The next leader would then have to wait until the Lease expires.
type uninterruptedLock struct{ resourcelock.Interface }

func (lock uninterruptedLock) Update(ctx context.Context, record resourcelock.LeaderElectionRecord) error {
	return lock.Interface.Update(context.WithoutCancel(ctx), record)
}

// Uses leader election with its recommended settings. The environment variable KUBECONFIG contains the path of the file
// that describes the server.
func newKubernetes(string) (acquire, error) {
	config, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	if err != nil {
		return nil, err
	}
	// The default limit is five requests per second.
	config.QPS = -1
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return nil, err
	}
	var last atomic.Uint64
	return func(key string) (release, error) {
		identity := fmt.Sprintf("%d-%d", os.Getpid(), last.Add(1))
		lock := &resourcelock.LeaseLock{
			// The name of a Lease must not contain uppercase letters.
			LeaseMeta:  metav1.ObjectMeta{Namespace: "default", Name: "go-" + strings.ToLower(key)},
			Client:     client.CoordinationV1(),
			LockConfig: resourcelock.ResourceLockConfig{Identity: identity},
		}
		running, cancel := context.WithCancel(context.Background())
		leads, ended := make(chan struct{}), make(chan struct{})
		elector, err := leaderelection.NewLeaderElector(leaderelection.LeaderElectionConfig{
			Lock:            uninterruptedLock{lock},
			LeaseDuration:   15 * time.Second,
			RenewDeadline:   10 * time.Second,
			RetryPeriod:     2 * time.Second,
			ReleaseOnCancel: true,
			Callbacks: leaderelection.LeaderCallbacks{
				OnStartedLeading: func(ctx context.Context) { close(leads) },
				OnStoppedLeading: func() {},
			},
		})
		if err != nil {
			cancel()
			return nil, err
		}
		go func() {
			elector.Run(running)
			close(ended)
		}()
		<-leads
		return func() error {
			cancel()
			<-ended
			return nil
		}, nil
	}, nil
}

// etcd's Go client and its recipes against the members of $ENDPOINTS.
package clientv3_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/clientv3/leasing"
	"go.etcd.io/etcd/clientv3/mirror"
	recipes "go.etcd.io/etcd/contrib/recipes"
	"go.etcd.io/etcd/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
)

var ctx = context.Background()

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func assertEqual[T any](t *testing.T, got, wanted T) {
	t.Helper()
	if any(got) != any(wanted) {
		t.Fatalf("got %v, wanted %v", got, wanted)
	}
}

func connect(t *testing.T) *clientv3.Client {
	client := must(clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Getenv("ENDPOINTS"), ",")}))
	t.Cleanup(func() { client.Close() })
	return client
}

func session(t *testing.T, seconds int) *concurrency.Session {
	return must(concurrency.NewSession(connect(t), concurrency.WithTTL(seconds)))
}

// waitForKeys blocks until count keys have been put under the prefix.
func waitForKeys(client *clientv3.Client, prefix string, count int) {
	watching, cancel := context.WithCancel(ctx)
	defer cancel()
	for response := range client.Watch(watching, prefix, clientv3.WithPrefix(), clientv3.WithRev(1), clientv3.WithFilterDelete()) {
		if count -= len(response.Events); count <= 0 {
			return
		}
	}
	panic("the watch ended")
}

func TestErrorsMatchClientErrors(t *testing.T) {
	client := connect(t)
	_, err := client.Put(ctx, "", "x")
	assertEqual(t, err, rpctypes.ErrEmptyKey)
	_, err = client.Put(ctx, "/errors", "x", clientv3.WithLease(1))
	assertEqual(t, err, rpctypes.ErrLeaseNotFound)
	_, err = client.Put(ctx, "/errors", "", clientv3.WithIgnoreValue())
	assertEqual(t, err, rpctypes.ErrKeyNotFound)
	_, err = client.Get(ctx, "/errors", clientv3.WithRev(1<<40))
	assertEqual(t, err, rpctypes.ErrFutureRev)
	_, err = client.Grant(ctx, 1<<40)
	assertEqual(t, err, rpctypes.ErrLeaseTTLTooLarge)
	_, err = client.KeepAliveOnce(ctx, 1)
	assertEqual(t, err, rpctypes.ErrLeaseNotFound)
	many := make([]clientv3.Op, 129)
	for at := range many {
		many[at] = clientv3.OpGet("/errors")
	}
	_, err = client.Txn(ctx).Then(many...).Commit()
	assertEqual(t, err, rpctypes.ErrTooManyOps)
}

func TestMirrorReadsPagesOfOneRevisionThenFollowsUpdates(t *testing.T) {
	client := connect(t)
	for batch := 0; batch < 25; batch++ {
		puts := make([]clientv3.Op, 100)
		for at := range puts {
			puts[at] = clientv3.OpPut(fmt.Sprintf("/mirror/%02d%02d", batch, at), "old")
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
	syncer := mirror.NewSyncer(client, "/mirror/", 0)
	pages, failures := syncer.SyncBase(ctx)
	assertEqual(t, must(client.Delete(ctx, "/mirror/", clientv3.WithPrefix())).Deleted, 2500)
	keys := 0
	for page := range pages {
		keys += len(page.Kvs)
	}
	check(<-failures)
	assertEqual(t, keys, 2500)
	assertEqual(t, len((<-syncer.SyncUpdates(ctx)).Events), 2500)
}

func TestWatchesReportProgressAndJoinFragments(t *testing.T) {
	client := connect(t)
	watch := client.Watch(ctx, "/large/", clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithFragment(),
		clientv3.WithFilterPut(), clientv3.WithCreatedNotify())
	assertEqual(t, (<-watch).Created, true)
	for at := 0; at < 6; at++ {
		must(client.Put(ctx, fmt.Sprint("/large/", at), strings.Repeat("x", 1<<20)))
	}
	deleted := must(client.Delete(ctx, "/large/", clientv3.WithPrefix()))
	response := <-watch
	assertEqual(t, len(response.Events), 6)
	assertEqual(t, len(response.Events[5].PrevKv.Value), 1<<20)
	check(client.RequestProgress(ctx))
	response = <-watch
	assertEqual(t, response.IsProgressNotify() && response.Header.Revision >= deleted.Header.Revision, true)
}

func TestMutexIsHandedOverWhenItsLeaseExpires(t *testing.T) {
	silent := session(t, 3)
	check(concurrency.NewMutex(silent, "/silent").Lock(ctx))
	silent.Orphan()
	must(silent.Client().KeepAliveOnce(ctx, silent.Lease()))
	began := time.Now()
	// It outlives its own time to live while it waits.
	next := session(t, 2)
	mutex := concurrency.NewMutex(next, "/silent")
	check(mutex.Lock(ctx))
	assertEqual(t, time.Since(began) > 2*time.Second, true)
	assertEqual(t, must(next.Client().Txn(ctx).If(mutex.IsOwner()).Commit()).Succeeded, true)
}

func TestMutexAndTheLockServiceShareOneQueue(t *testing.T) {
	client := connect(t)
	mutex := concurrency.NewMutex(session(t, 60), "/queue")
	check(mutex.Lock(ctx))
	service, lease := v3lockpb.NewLockClient(client.ActiveConnection()), session(t, 60).Lease()
	held := make(chan *v3lockpb.LockResponse, 1)
	go func() {
		held <- must(service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("/queue"), Lease: int64(lease)}))
	}()
	waitForKeys(client, "/queue/", 2)
	assertEqual(t, len(held), 0)
	check(mutex.Unlock(ctx))
	key := (<-held).Key
	assertEqual(t, string(key), fmt.Sprintf("/queue/%x", lease))
	again := make(chan error, 1)
	go func() { again <- mutex.Lock(ctx) }()
	waitForKeys(client, "/queue/", 3)
	assertEqual(t, len(again), 0)
	must(service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: key}))
	check(<-again)
}

func TestElectionAndTheElectionServiceSeeTheSameLeaders(t *testing.T) {
	client := connect(t)
	first := concurrency.NewElection(session(t, 60), "/office")
	check(first.Campaign(ctx, "first"))
	service, lease := v3electionpb.NewElectionClient(client.ActiveConnection()), session(t, 60).Lease()
	stream := must(service.Observe(ctx, &v3electionpb.LeaderRequest{Name: []byte("/office")}))
	observed := concurrency.NewElection(session(t, 60), "/office").Observe(ctx)
	leads := func(value string) {
		assertEqual(t, string(must(stream.Recv()).Kv.Value), value)
		assertEqual(t, string((<-observed).Kvs[0].Value), value)
	}
	leads("first")
	won := make(chan *v3electionpb.CampaignResponse, 1)
	wish := &v3electionpb.CampaignRequest{Name: []byte("/office"), Lease: int64(lease), Value: []byte("second")}
	go func() { won <- must(service.Campaign(ctx, wish)) }()
	waitForKeys(client, "/office/", 2)
	check(first.Proclaim(ctx, "still first"))
	leads("still first")
	check(first.Resign(ctx))
	leads("second")
	leader := (<-won).Leader
	must(service.Proclaim(ctx, &v3electionpb.ProclaimRequest{Leader: leader, Value: []byte("still second")}))
	leads("still second")
	must(service.Resign(ctx, &v3electionpb.ResignRequest{Leader: leader}))
	_, err := first.Leader(ctx)
	assertEqual(t, err, concurrency.ErrElectionNoLeader)
}

func TestQueueGivesEachItemOnceAndInOrder(t *testing.T) {
	from, to := recipes.NewQueue(connect(t), "/items"), recipes.NewQueue(connect(t), "/items")
	go func() {
		for item := 0; item < 50; item++ {
			check(to.Enqueue(fmt.Sprint(item)))
		}
	}()
	for item := 0; item < 50; item++ {
		assertEqual(t, must(from.Dequeue()), fmt.Sprint(item))
	}
}

func TestLeasingCacheIsInvalidatedByAWrite(t *testing.T) {
	caches := make([]clientv3.KV, 2)
	for at := range caches {
		cache, end, err := leasing.NewKV(connect(t), "/leasing/")
		check(err)
		defer end()
		caches[at] = cache
	}
	for round := 0; round < 10; round++ {
		must(caches[round%2].Put(ctx, "/cached", fmt.Sprint(round)))
		assertEqual(t, string(must(caches[1-round%2].Get(ctx, "/cached")).Kvs[0].Value), fmt.Sprint(round))
	}
}

// Runs STM bank transfers and a mutex while the caller kills members. Stops when the key /stop exists.
package clientv3_test

import (
	"context"
	"fmt"
	"math/rand"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

const accounts, deposit = 5, 100

// retry repeats a step until it succeeds, with a three-second timeout per attempt.
func retry(step func(context.Context) error) {
	for {
		limited, cancel := context.WithTimeout(ctx, 3*time.Second)
		err := step(limited)
		if err == nil {
			cancel()
			return
		}
		<-limited.Done()
		cancel()
	}
}

func transfer(limited context.Context, client *clientv3.Client) error {
	from := rand.Intn(accounts)
	_, err := concurrency.NewSTM(client, func(stm concurrency.STM) error {
		for account, amount := range map[int]int{from: -7, (from + 1) % accounts: 7} {
			key := fmt.Sprint("/bank/", account)
			stm.Put(key, strconv.Itoa(must(strconv.Atoi(stm.Get(key)))+amount))
		}
		return nil
	}, concurrency.WithAbortContext(limited))
	return err
}

// audit watches the accounts and checks after each response that no event or money is missing.
func audit(t *testing.T, watch clientv3.WatchChan) {
	balances, versions, transfers := map[string]int{}, map[string]int64{}, 0
	for response := range watch {
		check(response.Err())
		for _, event := range response.Events {
			key := string(event.Kv.Key)
			if key == "/bank/closed" {
				fmt.Println(transfers/2, "transfers")
				return
			}
			versions[key]++
			assertEqual(t, event.Kv.Version, versions[key])
			balances[key] = must(strconv.Atoi(string(event.Kv.Value)))
			transfers++
		}
		sum := 0
		for _, balance := range balances {
			sum += balance
		}
		assertEqual(t, sum, accounts*deposit)
	}
	t.Fatal("the watch ended")
}

func TestWhileMembersAreKilled(t *testing.T) {
	client := connect(t)
	var opening []clientv3.Op
	for account := 0; account < accounts; account++ {
		opening = append(opening, clientv3.OpPut(fmt.Sprint("/bank/", account), strconv.Itoa(deposit)))
	}
	opened := must(client.Txn(ctx).Then(opening...).Commit()).Header.Revision
	var stop atomic.Bool
	var holders atomic.Int32
	var workers sync.WaitGroup
	work := func(step func()) {
		workers.Add(1)
		go func() {
			defer workers.Done()
			for !stop.Load() {
				step()
			}
		}()
	}
	for worker := 0; worker < 3; worker++ {
		own := session(t, 30)
		mutex := concurrency.NewMutex(own, "/vault")
		move := func() { retry(func(limited context.Context) error { return transfer(limited, own.Client()) }) }
		work(move)
		work(func() {
			retry(mutex.Lock)
			if holders.Add(1) != 1 {
				t.Error("two hold the mutex")
			}
			move()
			holders.Add(-1)
			retry(mutex.Unlock)
			fmt.Println("unlocked")
			select {
			case <-own.Done():
				panic("a session ended though it was kept alive")
			default:
			}
		})
	}
	go func() {
		waitForKeys(client, "/stop", 1)
		stop.Store(true)
		workers.Wait()
		must(client.Put(ctx, "/bank/closed", ""))
	}()
	audit(t, client.Watch(ctx, "/bank/", clientv3.WithPrefix(), clientv3.WithRev(opened)))
}

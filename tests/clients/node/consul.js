// npm's consul in a task of `app`: finds what py-consul has registered on another host, registers, and watches.
const assert = require('node:assert');
const { on } = require('node:events');
const Consul = require('consul');

const [host, port] = process.env.CONSUL_HTTP_ADDR.split(':');
const consul = new Consul({ host, port });

async function main() {
  const watch = consul.watch({ method: consul.health.service, options: { service: 'app', passing: true } });
  const changes = on(watch, 'change');
  const expectIds = async (...ids) => {
    for (;;) {
      const [entries] = (await changes.next()).value;
      if (entries.map((entry) => entry.Service.ID).sort().join() === ids.join()) return;
    }
  };
  await expectIds('py');
  await consul.agent.service.register({ name: 'app', id: 'js', port: 8002, tags: ['js'], check: { ttl: '10m' } });
  assert.equal((await consul.agent.check.list())['service:js'].Status, 'critical');
  await consul.agent.check.pass('service:js');
  await expectIds('js', 'py');
  await consul.agent.check.fail({ id: 'service:js', note: 'no database' });
  await expectIds('py');
  await consul.agent.check.pass('service:js');
  await expectIds('js', 'py');
  await consul.agent.service.deregister('js');
  await expectIds('py');
  watch.end();
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});

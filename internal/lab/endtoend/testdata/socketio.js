// A Socket.IO server or its clients, with the library's default transports: long polling, and then a WebSocket.
//
//	node socketio.js serve NAME
//	node socketio.js dial URL ADDRESS...
//
// Clients ask the name server at 192.168.1.1 for each connection, and dial the first address of its answer.
// They print a line for each session: the name of its server, or "failed".
const http = require('http')
const [role, subject, ...addresses] = process.argv.slice(2)

function serve() {
  const {Server} = require('socket.io')
  new Server(80).on('connection', socket => socket.on('who', answer => answer(subject)))
}

const resolver = new (require('dns').Resolver)()
resolver.setServers(['192.168.1.1'])

function lookup(name, options, done) {
  resolver.resolve4(name, (err, found) => {
    if (err) done(err)
    else if (options.all) done(null, [{address: found[0], family: 4}])
    else done(null, found[0], 4)
  })
}

function openSession(localAddress) {
  const socket = require('socket.io-client')(subject, {agent: new http.Agent({localAddress, lookup}), forceNew: true, reconnection: false})
  return new Promise(resolve => {
    for (const event of ['connect_error', 'disconnect']) socket.on(event, () => resolve('failed'))
    const upgraded = new Promise((done, fail) => socket.io.engine.on('upgrade', done).on('upgradeError', fail))
    const ask = () => socket.emitWithAck('who')
    Promise.all([ask(), upgraded.then(ask)]).then(([a, b]) => resolve(a === b ? a : 'failed'), () => resolve('failed'))
  })
}

async function dial() {
  for (const address of addresses) console.log(await openSession(address)) // sessions stay open, and count as load
  process.exit()
}

({serve, dial})[role]()

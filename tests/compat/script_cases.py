"""Script and function cases for `test_scripts`: one script or command per line, with `␤` for a line feed.

A line that starts with `$` is a complete command with arguments separated by ` | `. Any other line is an EVAL script.
"""

from __future__ import annotations

from typing import Final

SCRIPT_CASES: Final = r"""
# types of a reply
return 1
return 3.99
return -3.99
return '3.99'
return true
return false
return nil
return
return {}
return {1,2,nil,4}
return {1,{2,{3}},false,true,'x'}
return {a=1}
return {1,a=2}
return {ok='fine'}
return {ok='a\r\nb'}
return {err='My error'}
return {err='MYCODE'}
return {err='a\r\nb'}
return {1,{err='inner'}}
return {1,{ok='inner'}}
return 1e15
return 1e20
return 0/0
return 1/0
return function() end
return 2^53+1
return '\0\255\r\n'
return tostring(1e15)
return tostring(123456789012345678)
return {double=3.14}
return {map={a=1}}
return {set={a=true}}
return {big_number='123'}
return {verbatim_string={format='txt',string='hi'}}
return {verbatim_string={format='text',string='hi'}}
return {verbatim_string={format='md',string='hi'}}
return coroutine.create(function() end)
return 1,2,3

# setresp
redis.setresp(3) return true
redis.setresp(3) return false
redis.setresp(3) return {double=3.5}
redis.setresp(3) return redis.call('get','nokey')
redis.setresp(3) return type(redis.call('get','nokey'))
redis.setresp(4)
redis.setresp()
redis.setresp(3) local r=redis.call('config','get','maxmemory') return type(r.map)
redis.call('xadd','x','1-1','f','v') redis.setresp(3) return redis.call('xread','STREAMS','x','0')
redis.setresp(3) return redis.call('xread','STREAMS','x','0').map.x[1][1]
return redis.call('xread','STREAMS','x','0')

# redis.call and pcall
return redis.call('set','k','v')
return redis.call('get','k')
return redis.call('get','nokey')
return type(redis.call('get','nokey'))
return redis.call('SeT','k',1)
return redis.call('set','f',0.1)
return redis.call('get','f')
redis.call('set','f',1e17) return redis.call('get','f')
redis.call('set','f',100000000000000000000) return redis.call('get','f')
redis.call('set','f',3.0) return redis.call('get','f')
return redis.call()
return redis.pcall()
return redis.call('get',{})
return redis.call('get',nil)
return redis.call('get',true)
return redis.pcall('get',{})
return redis.call('nosuch')
return redis.call('get')
return redis.pcall('get')
return redis.pcall('nosuch')
return redis.pcall('nosuch').err
redis.call('set','s','x') return redis.call('incr','s')
return redis.pcall('incr','s')
return redis.pcall('incr','s').err
return redis.call('lpush','s','x')
local ok,e=pcall(redis.call,'incr','s') return {tostring(ok),type(e),e}
local ok,e=pcall(redis.call,'nosuch') return {tostring(ok),type(e),e}
local ok,e=xpcall(function() return redis.call('incr','s') end,function(e) return e end) return {type(e),e.err}
return redis.call('set','k','v').ok
return redis.call('mget','k','nokey')
local r=redis.call('mget','k','nokey','k') return {#r,type(r[2])}
return redis.call('time')[1] ~= nil
return redis.call('ping')
return redis.call('echo','x')
return redis.call('multi')
return redis.call('subscribe','x')
return redis.call('eval','return 1',0)
return redis.call('blpop','nolist',0)
return redis.call('xread','BLOCK',0,'STREAMS','nostream','$')
return redis.call('xread','STREAMS','nostream','$')
return redis.call('select',0)
return redis.call('select',1)
return redis.call('select',16)
return redis.call('select','x')
redis.call('select',2) redis.call('set','k','2') redis.call('select',0) return redis.call('get','k')
return redis.call('config','get','maxmemory')
return redis.call('info')~=nil
return redis.call('client','id')
return redis.call('command','getkeys','mget','a','b')
return redis.call('auth','x')
return redis.call('wait',0,0)
return redis.call('hello',3)
return redis.call('script','load','return 1')
return redis.call('publish','c','m')
return redis.call('dbsize') >= 0
return redis.call('flushall')
return redis.call('object','encoding','nokey')
return redis.call('object','nosuch','x')
return redis.call('watch','k')
return redis.call('randomkey')
return redis.call('keys','*')
return redis.call('debug','sleep',0)
return redis.call('shutdown')

# errors
error('boom')
error({err='TABLE boom'})
error({err='boom'})
error()
error('boom',0)
local x=nil; return x.y
return nosuch
return {}..''
x=1
return redis.error_reply('MY error')
return redis.error_reply('ERRONLY')
return redis.error_reply('-MY error')
return redis.error_reply()
return redis.error_reply(1)
return redis.error_reply('')
return redis.status_reply('FINE')
return redis.status_reply()
return redis.status_reply(1)
return redis.error_reply('My Err').err
␤␤error('line 3')
return (
return 'x
goto x
local function f() return f() + 1 end return f()
return redis.call('incr',KEYS[1])
local t={} for i=1,9000 do t[i]=i end return #{unpack(t)}
return string.rep('x',-1)
assert(false)
assert(nil,'because')
return {pcall(cjson.decode,'x')}
return {select('#',pcall(function() end)),select('#',coroutine.resume(coroutine.create(function() end)))}
return {pcall(function() return cjson.decode('x')..'' end)}
return {pcall(string.gsub,'a','(','b')}
local f=coroutine.wrap(function() error('x') end) f()
local f=coroutine.wrap(function() error({err='MY x'}) end) f()
return tonumber('abc')
return #KEYS
KEYS=1
KEYS[1]='x' return KEYS[1]
ARGV={1}
redis=1
redis.call=1
string.x=1
_G.x=1
rawset(_G,'x',1)
setmetatable(_G,{})
getmetatable('').__index={}
return type(getmetatable(_G))
return type(getmetatable(''))
table.insert(redis,1)

# many arguments
local t={} for i=1,7999 do t[i]=i end return redis.call('lpush','many',unpack(t))
local t={} for i=1,8000 do t[i]=i end return redis.call('lpush','many',unpack(t))
local t={} for i=1,7997 do t[i]=i end return #{unpack(t,1,7997)}
local t={} for i=1,7998 do t[i]=i end return #{unpack(t,1,7998)}
local t={} for i=1,7998 do t[i]=i end return #{unpack(t,1)}
local t={} for i=1,200 do t[i]=i end return redis.call('get',unpack(t))
local t={} for i=1,200 do t[i]=i end redis.call('set','s','x') return redis.call('lpush','s',unpack(t))
local t={} for i=1,200 do t[i]=i end redis.call('set','s','x') return redis.pcall('lpush','s',unpack(t))
local t={} for i=1,200 do t[i]={} end return redis.call('lpush','s',unpack(t))
local t={} for i=1,200 do t[i]=i end return #cmsgpack.pack(unpack(t))
local t={} for i=1,200 do t[i]='x' end return bit.band(unpack(t))
local t={} for i=1,200 do t[i]=i end return {pcall(redis.setresp,unpack(t))}
return unpack({},1,-5)
return select('#',unpack({},1,100))
local x=unpack({},0,1e6)
local x=unpack({},-2^31,2^31-1)
local x=unpack(nil)
local x=table.insert(nil,1)
local x=rawset(1,2)
local x=setmetatable(1,{})
local x=next({},1)

# globals
return type(redis)
return type(cjson)
return type(cmsgpack)
return type(struct)
return type(bit)
return type(string)
return type(table)
return type(math)
return type(coroutine)
return type(_G)
return type(_VERSION)
return type(loadstring)
return type(load)
return type(getfenv)
return type(setfenv)
return type(newproxy)
return type(gcinfo)
return type(collectgarbage)
return type(unpack)
return type(select)
return type(next)
return type(rawget)
return type(rawset)
return type(xpcall)
return type(__redis__err__handler)
return type(io)
return type(debug)
return type(print)
return type(require)
return type(module)
return type(package)
return type(dofile)
return type(loadfile)
return type(jit)
return type(KEYS)
return type(ARGV)
return _VERSION
return {type(redis.REDIS_VERSION),type(redis.REDIS_VERSION_NUM)}
return {redis.LOG_DEBUG,redis.LOG_VERBOSE,redis.LOG_NOTICE,redis.LOG_WARNING,redis.REPL_ALL,redis.REPL_NONE,redis.REPL_AOF,redis.REPL_SLAVE,redis.REPL_REPLICA}
local n={} for k in pairs(redis) do if not k:find('^[SV]') then n[#n+1]=k end end table.sort(n) return n
local n={} for k in pairs(_G) do if k~='os' and not k:find('server') then n[#n+1]=k end end table.sort(n) return n
local n={} for k in pairs(string) do n[#n+1]=k end table.sort(n) return n
local n={} for k in pairs(cjson) do n[#n+1]=k end table.sort(n) return n
local n={} for k in pairs(cmsgpack) do n[#n+1]=k end table.sort(n) return n
local n={} for k in pairs(struct) do n[#n+1]=k end table.sort(n) return n
local n={} for k in pairs(bit) do n[#n+1]=k end table.sort(n) return n
local n={} for k in pairs(math) do n[#n+1]=k end table.sort(n) return n
return loadstring('return 1+1')()
return loadstring(string.dump(function() return 7 end))
return load(function() return nil end) ~= nil
return tostring(getfenv(0)==_G)
return tostring(getfenv(redis.call)==_G)

# redis.*
return redis.sha1hex('')
return redis.sha1hex()
return redis.sha1hex('a','b')
return redis.sha1hex(12)
return redis.log(redis.LOG_DEBUG,'x')
redis.log(redis.LOG_DEBUG)
redis.log('a','b')
redis.log(9,'b')
redis.log(redis.LOG_NOTICE,'a',1,nil,{})
return redis.replicate_commands()
return redis.breakpoint()
return redis.debug('x')
redis.set_repl(redis.REPL_ALL)
redis.set_repl(9)
redis.set_repl()
return redis.acl_check_cmd('get','k')
return redis.acl_check_cmd('nosuch')
return redis.acl_check_cmd()
return redis.register_function('x',function() end)

# random and time
return math.random(1,1)
return math.random(0)
math.randomseed(1) return math.random(1000000)
math.randomseed(1) return tostring(math.random())
math.randomseed(7) return {math.random(10),math.random(10),math.random(10)}
local a=redis.call('time') for i=1,1e6 do end local b=redis.call('time') return a[2]==b[2]
redis.call('set','e','1','px',1) local n=0 for i=1,2e6 do n=n+1 end return redis.call('exists','e')

# cjson
return cjson.encode({1,2,3})
return cjson.encode({a=1})
return cjson.encode({})
return cjson.encode('a/"\\\n\127\255é')
return cjson.encode(1.5)
return cjson.encode(1e15)
return cjson.encode(0.1)
return cjson.encode(1e100)
return cjson.encode({1,nil,3})
return cjson.encode({[1]=1,[5]=5})
return cjson.encode({[1]=1,[1000]=5})
return cjson.encode({[1]=1,x=2})
return cjson.encode(cjson.null)
return cjson.encode({a=cjson.null})
return cjson.encode(function() end)
return cjson.encode(0/0)
return cjson.encode(1/0)
return cjson.decode('[1,2]')
return cjson.decode('{"a":[1,null]}').a
return tostring(cjson.decode('null'))
return tostring(cjson.decode('null')==cjson.null)
return type(cjson.null)
return cjson.decode('[1.5]')[1]*2
return cjson.decode('nope')
return cjson.decode('[1,]')
return cjson.decode('')
return cjson.decode('{"a":1')
return cjson.decode('"\\u00e9\\ud83d\\ude00"')
return cjson.decode('[NaN]')
return cjson.decode('123')
return cjson.decode(nil)
local t={} t.t=t return cjson.encode(t)
return cjson.encode(true)
return cjson.decode('[12345678901234567890]')[1]
return cjson.encode({[1.5]=1})
return cjson.encode(12345678901234567)
cjson.encode_keep_buffer(false) return 1
return cjson.encode(cjson.decode('{"z":1,"a":2,"m":3}'))
return cjson.encode(cjson.decode('[]'))
return cjson.encode_sparse_array(true)
return cjson.decode(string.rep('[',1001)..string.rep(']',1001))
return cjson.decode('-')
return {cjson.decode('+1'),cjson.decode('01'),cjson.decode('0x1F')}
return cjson.decode_invalid_numbers(false)
return cjson.decode('[nan]')
return cjson.decode('01')
return cjson.decode('0x1F')
return cjson.decode('[0.5,-0,10]')
return cjson.decode_invalid_numbers('on')
return cjson.decode_invalid_numbers('null')
return cjson.encode_invalid_numbers('null')
return cjson.encode({0/0})
return cjson.encode_invalid_numbers('x')
return cjson.encode_invalid_numbers(false)
return cjson.encode_max_depth('x')
return cjson.encode_max_depth(0)
return cjson.decode_max_depth({})
return cjson.encode_max_depth('1000')
return cjson.encode_number_precision(99)
return cjson.encode_number_precision(3)
return cjson.encode(3.14159)
return cjson.encode_number_precision(14)
return cjson.encode_keep_buffer(5)
return cjson.encode_sparse_array('x')
return cjson.encode_sparse_array(false,'x')
return cjson.encode_sparse_array(false,2,-1)
return cjson.encode_sparse_array(false,2,10)
return cjson.encode({{1}})

# cmsgpack
return cmsgpack.pack(1,'a',{1,2},{a=1},true,nil)
return cmsgpack.pack(-1,-33,-129,300,70000,2^33,1.5,0.1)
return {cmsgpack.unpack(cmsgpack.pack({1,'x',{y=2}}))}
return {cmsgpack.unpack(cmsgpack.pack(1,2,3))}
return cmsgpack.unpack('\193')
return cmsgpack.unpack('\146\1')
return {cmsgpack.unpack_one(cmsgpack.pack(5,6))}
return {cmsgpack.unpack_limit(cmsgpack.pack(5,6,7),2)}
return {cmsgpack.unpack_limit(cmsgpack.pack(5,6,7),0)}
return cmsgpack.unpack(1)
return cmsgpack.pack()
return cmsgpack.pack({})
return cmsgpack.pack({[1]=1,[3]=3})
return cmsgpack.pack(function() end)
return cmsgpack.unpack('')
return cmsgpack.pack(string.rep('x',40))

# struct
return struct.pack('>I2<i4','258','1')
return {struct.unpack('>I2',struct.pack('>I2',258))}
return {struct.unpack('dLc0',struct.pack('dLc0',1.5,3,'abc'))}
return struct.size('i4i8d')
return struct.pack('z','x')
return {struct.unpack('s','ab\0cd')}
return struct.pack('c0','abc')
return struct.unpack('>I4','ab')
return struct.pack('q',1)
return {struct.unpack('c3','abcdef',2)}
return struct.pack('!4bi',1,2)
return struct.pack('bBhHlLfd',1,2,3,4,5,6,7,8)

# bit
return {bit.tobit(0xffffffff),bit.band(0xff,0x0f),bit.bor(1,2,4),bit.bxor(5,1),bit.bnot(0),bit.lshift(1,31),bit.rshift(-1,28),bit.arshift(-256,4),bit.rol(1,33),bit.ror(1,1),bit.bswap(1)}
return {bit.tohex(255),bit.tohex(255,4),bit.tohex(255,-4)}
return bit.band('a')
return bit.band(2^40+5)
return bit.bor('0x10',1)
return bit.band()
return bit.tobit(1.5)
return bit.tobit(2.5)

# EVAL, EVALSHA, SCRIPT
$ EVAL | return 1
$ EVAL | return 1 | x
$ EVAL | return 1 | 2 | a
$ EVAL | return 1 | -1
$ EVAL | return {KEYS[1],KEYS[2],ARGV[1],#ARGV} | 2 | a | b | c | d
$ EVALSHA | nosuch | 0
$ EVALSHA | ffffffffffffffffffffffffffffffffffffffff | 0
$ EVALSHA | e0e1f9fabfc9d4800c877a703b823ac0578ff8db | 0
$ EVALSHA | E0E1F9FABFC9D4800C877A703B823AC0578FF8DB | 0
$ SCRIPT | LOAD | return 2
$ SCRIPT | LOAD | return (
$ SCRIPT | EXISTS | 7f923f79fe76194c868d7e1d0820de36700eb649 | x
$ SCRIPT | EXISTS | 7F923F79FE76194C868D7E1D0820DE36700EB649
$ SCRIPT | EXISTS
$ SCRIPT | KILL
$ SCRIPT | DEBUG | no
$ SCRIPT | DEBUG | maybe
$ SCRIPT | FLUSH | maybe
$ SCRIPT | FLUSH | async
$ SCRIPT | FLUSH
$ EVALSHA | 7f923f79fe76194c868d7e1d0820de36700eb649 | 0
$ SCRIPT | nosuch
$ SCRIPT
$ SCRIPT | HELP
$ SCRIPT | LOAD
$ EVAL_RO | return redis.call('set','a','b') | 0
$ EVAL_RO | return redis.pcall('set','a','b') | 0
$ EVAL_RO | return redis.call('get','k') | 1 | k
$ EVALSHA_RO | ffffffffffffffffffffffffffffffffffffffff | 0
$ EVAL_RO | return redis.call('publish','a','b') | 0
$ EVAL | #!lua␤return 1 | 0
$ EVAL | #!lua flags=no-writes␤return redis.call('set','a','b') | 0
$ EVAL_RO | #!lua␤return 1 | 0
$ EVAL_RO | #!lua flags=no-writes␤return 1 | 0
$ EVAL | #!lua flags=nosuch␤return 1 | 0
$ EVAL | #!js␤return 1 | 0
$ EVAL | #!lua name=x␤return 1 | 0
$ EVAL | #!lua | 0
$ EVAL | #!lua flags=allow-oom,allow-stale,no-cluster,allow-cross-slot-keys␤error('line2') | 0
$ EVAL | ␛Lua | 0

# types of replies that no command has
return redis.call('debug','protocol','string')
$ DEBUG | SET-DISABLE-DENY-SCRIPTS | 1
return redis.call('debug','protocol','string')
redis.setresp(3) return redis.call('debug','protocol','string')
return redis.call('debug','protocol','integer')
redis.setresp(3) return redis.call('debug','protocol','integer')
return redis.call('debug','protocol','double')
redis.setresp(3) return redis.call('debug','protocol','double')
return redis.call('debug','protocol','bignum')
redis.setresp(3) return redis.call('debug','protocol','bignum')
return redis.call('debug','protocol','null')
redis.setresp(3) return redis.call('debug','protocol','null')
return redis.call('debug','protocol','array')
redis.setresp(3) return redis.call('debug','protocol','array')
return redis.call('debug','protocol','set')
redis.setresp(3) return redis.call('debug','protocol','set')
return redis.call('debug','protocol','map')
redis.setresp(3) return redis.call('debug','protocol','map')
return redis.call('debug','protocol','attrib')
redis.setresp(3) return redis.call('debug','protocol','attrib')
return redis.call('debug','protocol','verbatim')
redis.setresp(3) return redis.call('debug','protocol','verbatim')
return redis.call('debug','protocol','true')
redis.setresp(3) return redis.call('debug','protocol','true')
return redis.call('debug','protocol','false')
redis.setresp(3) return redis.call('debug','protocol','false')
return redis.call('debug','protocol','nonsense')
return redis.pcall('debug','error','NONSENSE x')
$ DEBUG | SET-DISABLE-DENY-SCRIPTS | 0
return redis.call('debug','protocol','string')

# keys of several shards: b is on shard 0 of three, c on shard 1 and a on shard 2
$ EVAL | for i,k in ipairs(KEYS) do redis.call('set',k,i) end return redis.call('mget',unpack(KEYS)) | 3 | a | b | c
$ EVAL | redis.call('incr',KEYS[1]) return redis.call('incr','c') | 1 | a
$ EVAL | redis.call('incr',KEYS[1]) redis.call('incr','b') error('boom') | 1 | a
$ EVAL | redis.call('incr',KEYS[1]) return redis.call('lpush',KEYS[2],1) | 2 | a | c
$ EVAL_RO | return redis.call('mget','a','b','c') | 1 | a
$ EVAL_RO | return redis.call('set',KEYS[2],1) | 2 | a | c
$ EVAL_RO | return redis.call('rename','a','c') | 0
$ SCRIPT | LOAD | return redis.call('mget',unpack(KEYS))
$ EVALSHA | 9b1cdc7c089548e606118b2abd0cc08a955fbb53 | 3 | a | b | c
$ EVALSHA_RO | 9b1cdc7c089548e606118b2abd0cc08a955fbb53 | 2 | a | c
$ EVALSHA | ffffffffffffffffffffffffffffffffffffffff | 2 | a | c
$ EVAL | return 1 | 3 | a | c
$ EVAL | #!lua␤return {redis.call('incr',KEYS[1]),redis.call('incr','b')} | 2 | a | c
$ EVAL | #!lua flags=no-writes␤return redis.call('mget','a','b','c') | 1 | c
$ EVAL | #!lua flags=no-cluster␤return redis.call('mget','a','b','c') | 1 | c
$ EVAL | pcall(redis.call,'incr','b') return redis.pcall('incr','c') | 1 | a
$ EVAL | redis.call('incr','a') return coroutine.wrap(function() return redis.call('incr','c') end)() | 1 | a
$ EVAL | local t={'a','b','c'} table.sort(t,function(x,y) return redis.call('get',x)<redis.call('get',y) end) return #t | 0
$ EVAL | return (('abc'):gsub('.',function(k) return redis.call('get',k) end)) | 1 | a
$ EVAL | redis.call('hset','l','f',1) redis.call('zadd','z',1.5,'m') redis.setresp(3) return {redis.call('hgetall','l'),redis.call('zscore','z','m'),redis.call('get','k')} | 0
$ EVAL | local k=redis.call('keys','*') table.sort(k) return {k,redis.call('dbsize'),#redis.call('randomkey')} | 1 | a
$ EVAL | local c,n='0',0 repeat local r=redis.call('scan',c,'count',2) c,n=r[1],n+#r[2] until c=='0' return n | 0
$ EVAL | redis.call('select',2) redis.call('mset','a','x','c','y') return redis.call('swapdb',0,2) | 0
$ MGET | a | b | c
$ EVAL | redis.call('flushdb') redis.call('select',2) return redis.call('dbsize') | 1 | a
$ EVAL | redis.call('flushall') redis.call('set','c',1) redis.call('select',2) return redis.call('dbsize') | 1 | a
$ FUNCTION | LOAD | #!lua name=across␤redis.register_function('move',function(k) return redis.call('rename',k[1],k[2] or 'b') end) redis.register_function{function_name='read',callback=function() return redis.call('mget','a','b','c') end,flags={'no-writes'}}
$ FCALL | move | 2 | c | a
$ FCALL | move | 1 | a
$ FCALL | move | 1 | a
$ FCALL_RO | read | 1 | c
$ FCALL_RO | read | 2 | a | c
$ FCALL_RO | move | 2 | b | a
$ FCALL | nosuch | 2 | b | a
# FUNCTION
$ FUNCTION | LOAD | #!lua name=lib␤redis.register_function('f1',function(keys,args) return {keys[1],args[1],#args} end)␤redis.register_function{function_name='ro',callback=function() return redis.call('get','k') end,flags={'no-writes'},description='reads'}␤redis.register_function('w',function() return redis.call('set','k','v') end)
$ FCALL | f1 | 1 | k | a | b
$ FCALL | ro | 0
$ FCALL_RO | ro | 0
$ FCALL_RO | f1 | 0
$ FCALL_RO | w | 0
$ FCALL | nosuch | 0
$ FCALL | f1 | x
$ FCALL | f1 | 2 | k
$ FCALL | f1 | -1
$ FCALL | f1
$ FUNCTION | LOAD | #!lua name=lib␤redis.register_function('f1',function() return 1 end)
$ FUNCTION | LOAD | #!lua name=lib2␤redis.register_function('f1',function() return 1 end)
$ FUNCTION | LOAD | REPLACE | #!lua name=lib␤redis.register_function('f1',function() return 1 end)
$ FCALL | f1 | 0
$ FUNCTION | LOAD | return 1
$ FUNCTION | LOAD | #!lua
$ FUNCTION | LOAD | #!lua␤return 1
$ FUNCTION | LOAD | #!js name=x␤return 1
$ FUNCTION | LOAD | #!lua name=a-b␤return 1
$ FUNCTION | LOAD | #!lua name=x␤return 1
$ FUNCTION | LOAD | #!lua name=x␤return (
$ FUNCTION | LOAD | #!lua name=x␤redis.call('get','k')
$ FUNCTION | LOAD | #!lua name=x␤while true do end
$ FUNCTION | LOAD | #!lua name=x␤redis.register_function('a-b',function() end)
$ FUNCTION | LOAD | #!lua name=x␤redis.register_function('a',1)
$ FUNCTION | LOAD | #!lua name=x␤redis.register_function()
$ FUNCTION | LOAD | #!lua name=x␤redis.register_function{function_name='a',callback=function() end,flags={'z'}}
$ FUNCTION | LOAD | #!lua name=x␤redis.register_function{function_name='a'}
$ FUNCTION | LOAD | #!lua name=x foo=1␤return 1
$ FUNCTION | LOAD | NOSUCH | x
$ FUNCTION | LOAD | #!lua name=x␤x=1
$ FUNCTION | LOAD | #!lua name=x␤return math.random()
$ FUNCTION | LOAD | #!lua name=x␤local n=0 redis.register_function('count',function() n=n+1 return n end)
$ FCALL | count | 0
$ FCALL | count | 0
$ FUNCTION | LOAD | #!lua name=e␤␤redis.register_function('err',function() error('boom') end)
$ FCALL | err | 0
$ FUNCTION | LOAD | #!lua name=g␤redis.register_function('g',function() y=1 end)
$ FCALL | g | 0
$ FUNCTION | LOAD | #!lua name=h␤redis.register_function('h',function() return KEYS end)
$ FCALL | h | 0
$ FUNCTION | LIST | LIBRARYNAME | li* | WITHCODE
$ FUNCTION | LIST | NOSUCH
$ FUNCTION | STATS
$ FUNCTION | KILL
$ FUNCTION | DELETE | nosuch
$ FUNCTION | DELETE | x
$ FUNCTION | DUMP
$ FUNCTION | RESTORE | garbage
$ FUNCTION | RESTORE | x | nosuch
$ FUNCTION | FLUSH | maybe
$ FUNCTION | FLUSH | SYNC | x
$ FUNCTION | FLUSH
$ FUNCTION | LIST
$ FUNCTION | nosuch
$ FUNCTION | HELP
$ FUNCTION
"""  # noqa: E501

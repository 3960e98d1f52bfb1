std = "lua51"
max_line_length = 140
read_globals = { "redis", "KEYS", "ARGV", "bit", "cjson", "cmsgpack", "struct" }

-- src/store/assembly.rs joins the files of lua/shared with each script, so their top-level locals are in scope everywhere in lua/.
local shared = { "fast", "prepare" }
for line in io.popen("cat lua/shared/*.lua"):lines() do
  local names = line:match("^local function ([%w_]+)") or line:match("^local ([%w_, ]+)") or ""
  for name in names:gmatch("[%w_]+") do shared[#shared + 1] = name end
end
files["lua"] = { globals = shared }
files["lua/shared"] = { ignore = { "211" } } -- unused local

# The host must round as the PTX says, so the compiler may not fuse operations. The other flags let it vectorize over lanes.
CXXFLAGS = -std=c++17 -Wall -O1 -fPIC -fvisibility=hidden -fno-strict-aliasing -ffp-contract=off \
           -march=native -fno-math-errno -fno-trapping-math
INTERPRETER = access floating grid integer races warp
OTHERS = cublas driver memory parser queue runtime tokens

build/libsimgpu.so: $(INTERPRETER:%=build/%.o) $(OTHERS:%=build/%.o)
	$(CXX) -shared -Wl,-Bsymbolic,--no-undefined $^ -o $@

$(INTERPRETER:%=build/%.o): CXXFLAGS += -O3

build/%.o: %.cpp $(wildcard *.h) Makefile
	@mkdir -p build
	$(CXX) $(CXXFLAGS) -c $< -o $@
